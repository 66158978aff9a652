"""Edits to the configuration of a running Docker: which of them rule out its restart."""

from __future__ import annotations

import json

import pytest
from support.docker.docker_swarm import docker_swarm

from swarm.contract import MTU_OPTION
from swarmctl.lab import engine as lab_engine
from swarmctl.migrate.docker import Docker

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


@pytest.fixture
def start_with(monkeypatch):
    """Return a function that gives later engines settings in their file, and no storage flags."""
    if int(lab_engine.installed_version().partition(".")[0]) != 28:
        pytest.skip("needs the defaults of Docker 28")
    prepare = lab_engine._prepare_storage

    def configure(settings):
        def prepare_file(program, data):
            prepare(program, data)
            data.with_name("daemon.json").write_text(json.dumps(settings))
            return ()

        monkeypatch.setattr(lab_engine, "_prepare_storage", prepare_file)

    return configure


CONTAINERD = {"features": {"containerd-snapshotter": True}}
NAMESPACE = {"containerd-namespace": "other"}
VFS = {"storage-driver": "vfs"}


@pytest.mark.parametrize(
    ("settings", "harmful", "harmless"),
    [
        (
            {},
            {
                "the image store": CONTAINERD,
                "the storage driver": VFS,
                "containerd-namespace": NAMESPACE,
                "containerd": {"containerd": "/run/other.sock"},
            },
            {"storage-driver": "overlay2", "features": {"containerd-snapshotter": False}},
        ),
        (
            CONTAINERD | NAMESPACE,
            {"the image store": NAMESPACE, "containerd-namespace": CONTAINERD},
            CONTAINERD | NAMESPACE | {"storage-driver": "overlayfs"},
        ),
        (VFS, {"the storage driver": {}}, VFS | {"containerd-namespace": "moby"}),
        ({"storage-driver": "overlay2"}, {}, {}),
    ],
    ids=["defaults", "containerd", "vfs", "overlay2"],
)
def test_only_edits_that_hide_the_containers_are_refused(start_with, settings, harmful, harmless):
    start_with(settings)
    with docker_swarm("store", managers=("m1",)) as swarm:
        swarm.service("web")
        swarm.await_tasks(web=1)
        containers = swarm.containers()
        path = swarm["m1"].folder / "daemon.json"
        for subject, edited in harmful.items():
            path.write_text(json.dumps(edited))
            assert f"({subject} changes from" in swarm.migrate("m1", status=2)
        path.write_text(json.dumps(harmless))
        assert "it is unknown" not in swarm.migrate("m1")
        assert swarm.containers() == containers
        assert lab_engine.IMAGE in swarm["m1"].docker("images")

        assert "before you restart" not in swarm.migrate("m1", "undo", status=1)
        path.write_text(json.dumps(harmless | {"containerd-namespace": "third"}))
        assert "to third, which hides the containers" in swarm.migrate("m1", "undo", status=1)


def test_the_default_network_options_in_effect_count_and_not_the_edited_ones(start_with):
    start_with({"default-network-opts": {"overlay": {MTU_OPTION: "1300"}}})
    with docker_swarm("mtu", managers=("m1",), workers=("w1",), daemons=("m1", "w1")) as swarm:
        for name in ("used", "unused"):
            swarm["m1"].docker("network", "create", "-d", "overlay", name)
        swarm.service("web", "--network=used", "--mode=global")
        swarm.await_tasks(web=2)
        edited = {"default-network-opts": {"overlay": {"encrypted": ""}}}
        (swarm["m1"].folder / "daemon.json").write_text(json.dumps(edited))
        status = json.loads(swarm.swarm("w1", "migrate", "status", "--format=json").stdout)
        assert status["NetworkDefaults"] == {MTU_OPTION: "1300"}
        assert "carried over only if the manager" in str(status["Findings"])

        assert "will not get the option encrypted" in swarm.migrate("m1")
        assert "options on this host change" not in swarm.migrate("w1")
        for network in json.loads(swarm.ours("network", "inspect", "used", "unused", "ingress")):
            assert network["Options"][MTU_OPTION] == "1300"
            assert "encrypted" not in network["Options"]
        for host, task in swarm.running("web"):
            assert "mtu 1250" in swarm[host].run_in(task, "ip", "link").stdout
        assert f"on w1 lose the option {MTU_OPTION}" in swarm.migrate("m1", "undo", status=1)


def test_a_host_that_cannot_encrypt_drops_its_default_only_if_it_is_alone(start_with):
    start_with({"default-network-opts": {"overlay": {"encrypted": ""}}})
    with docker_swarm("noesp", managers=("m1",), workers=("w1",)) as swarm:
        if "lacks IPsec" not in swarm.swarm("m1", "doctor").stdout:
            pytest.skip("this kernel has ESP")
        engine = swarm["m1"]
        engine.docker("network", "create", "-d", "overlay", "blue")
        swarm.service("web", "--network=blue", "--replicas=2", "--constraint=node.role==manager")
        swarm.await_tasks(web=2)
        (_, first), (_, second) = swarm.running("web")
        engine.docker("exec", first, "ping", "-c1", second)
        assert "remove encrypted from default-network-opts" in swarm.migrate("m1", status=2)

        worker = swarm["w1"].docker("info", "--format={{.Swarm.NodeID}}").strip()
        engine.docker("node", "rm", "--force", worker)
        assert "will not get the option encrypted" in swarm.migrate("m1")
        engine.docker("exec", first, "ping", "-c1", second)


def test_a_port_without_bindings_passes_the_check():
    with docker_swarm("null", managers=("m1",)) as swarm:
        docker = Docker(str(swarm["m1"].socket))
        host = {"PortBindings": {"80/tcp": None}}
        body = {"Image": lab_engine.IMAGE, "Cmd": ["sleep", "900"], "HostConfig": host}
        swarm["m1"].docker("start", docker.call("POST", "/containers/create", body)["Id"])
        swarm.migrate("m1", "check")
