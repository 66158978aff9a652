"""Files that commands create for others stay readable under a strict umask."""

from __future__ import annotations

import os
import stat

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.cli.admin.daemon import _set_switch
from swarmctl.cli.deploy.submit import _create_bind_sources


@pytest.fixture(autouse=True)
def strict_umask():
    before = os.umask(0o077)
    yield
    os.umask(before)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_a_missing_bind_source_gets_the_mode_that_docker_gives_it(tmp_path):
    source = tmp_path / "data/site"
    spec = ServiceSpec()
    spec.task.container.mounts.add(source=str(source)).bind_options.create_mountpoint = True
    _create_bind_sources(None, [spec])
    assert (mode(tmp_path), mode(source.parent), mode(source)) == (0o700, 0o755, 0o755)


@pytest.mark.long
def test_a_new_configuration_file_is_public(tmp_path):
    path = tmp_path / "daemon.toml"
    _set_switch(path, "replace-docker-socket", value=False)
    assert mode(path) == 0o644
