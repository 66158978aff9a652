"""The main job on the oldest kernel that the manual admits."""

import platform

import pytest
from kernel import main_job
from netns.dataplane.test_fast_path import FastPathNodes
from support.namespaces import dataplanes

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

KERNEL_RELEASE = "bullseye"


def test_a_kernel_without_the_fast_path_says_so(world, network):
    """This test forks, so it must precede the main job, which starts gRPC's threads."""
    site = FastPathNodes(world, network)
    with site.talk() as talk:
        assert not talk.bypasses(site.routers[:1], attempts=5)
    assert "Linux 5.14" in site.one.call(dataplanes.plane_fast_path)


def test_the_main_job_on_linux_5_10(monkeypatch):
    assert platform.release().startswith("5.10.")
    main_job.run(monkeypatch)
