"""The main job on the oldest kernel that the manual admits."""

import platform

import pytest
from kernel import main_job

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

KERNEL_RELEASE = "bullseye"


def test_the_main_job_on_linux_5_10(monkeypatch):
    assert platform.release().startswith("5.10.")
    main_job.run(monkeypatch)
