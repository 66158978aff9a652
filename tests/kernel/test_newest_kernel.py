"""The main job on Debian 13's kernel."""

import platform

import pytest
from kernel import main_job

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

KERNEL_RELEASE = "trixie"


def test_the_main_job_on_linux_6_12(monkeypatch):
    assert platform.release().startswith("6.12.")
    main_job.run(monkeypatch)
