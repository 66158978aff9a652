"""Edits to the configuration of a running Docker: which of them rule out its restart."""

from __future__ import annotations

import json

import pytest
from support.docker.docker_swarm import docker_swarm

pytestmark = [pytest.mark.interop, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(900)]

BROKEN = {
    "max-files": {"log-opts": {"max-size": "10m", "max-files": "3"}},
    "nvidia": {"default-runtime": "nvidia"},
    "172.26.0.1": {"bip": "172.26.0.1"},
    "/missing.json": {"seccomp-profile": "/missing.json"},
    "br-missing": {"bridge": "br-missing"},
    "cannot listen on 192.0.2.99": {"metrics-addr": "192.0.2.99:9323"},
    "plugin opa": {"authorization-plugins": ["opa"]},
    "hides the containers": {"userns-remap": "nobody"},
}
VALID = {"log-opts": {"max-size": "10m"}, "metrics-addr": "192.0.2.1:9400", "debug": True}


def test_broken_edits_are_refused_and_a_valid_one_is_migrated() -> None:
    with docker_swarm("try", managers=("m1",)) as swarm:
        engine = swarm["m1"]
        swarm.service("web")
        swarm.await_ready_to_migrate(web=1)
        containers = swarm.containers()
        path = engine.folder / "daemon.json"
        original = json.loads(path.read_text())
        for word, edit in BROKEN.items():
            path.write_text(json.dumps(original | edit))
            assert word in swarm.migrate("m1", status=2).partition("would not start")[2]
        assert not list(engine.folder.glob("data/overswarm-trial-*"))

        path.write_text(json.dumps(original | VALID))
        assert "it is unknown" not in swarm.migrate("m1")
        assert swarm.containers() == containers
