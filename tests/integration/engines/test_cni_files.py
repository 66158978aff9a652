"""The files that other container runtimes read."""

from __future__ import annotations

import json
import os
import subprocess
import tomllib
from ipaddress import ip_network
from pathlib import Path

import pytest
from support.samples.networks import network

from agent.engines.cni import files
from agent.engines.cni.files import CNI_NETWORKS, CNI_PLUGINS, RuntimeFiles
from agent.engines.cni.service import CniService
from agent.engines.subnets import SharedSubnets
from agent.watched import Watched
from swarm.docker.address_pools import PODMAN_DROP_IN
from swarm.model import Annotations, Network, NetworkSpec

NET_D, BIN = CNI_NETWORKS[0], CNI_PLUGINS[0]
NETAVARK = files.NETAVARK_NETWORKS


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root directory of a host with Podman 4 and containerd, and a single daemon."""
    for path in (NET_D, *CNI_PLUGINS[::2]):
        (tmp_path / path).mkdir(parents=True)
    monkeypatch.setattr(files, "ROOT", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))  # without this machine's Podman
    return tmp_path


@pytest.fixture
def runtime_files(host: Path) -> RuntimeFiles:
    return RuntimeFiles(Path(files.RUN_DIR))


def named(name: str) -> Network:
    return Network(id=f"id-{name}", spec=NetworkSpec(annotations=Annotations(name=name)))


def tree(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def test_runtimes_find_plugin_and_networks(host: Path, runtime_files: RuntimeFiles) -> None:
    runtime_files.write([network(1), network(2)])
    assert tree(host) == {
        f"{NET_D}/zz-overswarm-backend1.conflist",
        f"{NET_D}/zz-overswarm-backend2.conflist",
        *(f"{path}/overswarm" for path in CNI_PLUGINS[::2]),
    }
    config = json.loads((host / NET_D / "zz-overswarm-backend1.conflist").read_text())
    assert config["name"] == "backend1"
    assert config["plugins"][0]["type"] == "overswarm"
    runtime_files.write([network(2)])
    assert not (host / NET_D / "zz-overswarm-backend1.conflist").exists()
    runtime_files.remove()
    assert tree(host) == set()


def test_podman_5_has_files_of_its_own(host: Path, runtime_files: RuntimeFiles) -> None:
    (host / files.NETAVARK[0]).parent.mkdir(parents=True)
    (host / files.NETAVARK[0]).touch()
    runtime_files.write([network(1)])
    assert os.access(host / files.NETAVARK_PLUGINS / "overswarm", os.X_OK)
    content = json.loads((host / NETAVARK / "backend1.json").read_text())
    assert (content["name"], content["driver"], len(content["id"])) == ("backend1", "overswarm", 64)
    # What users created with 'podman network create' is theirs.
    (host / NETAVARK / "mine.json").write_text('{"name": "mine", "driver": "overswarm"}')
    runtime_files.write([])
    runtime_files.remove()
    assert tree(host) == {files.NETAVARK[0], f"{NETAVARK}/mine.json"}


def test_podman_chooses_its_backend_before_it_sees_our_networks(
    host: Path, runtime_files: RuntimeFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Podman 4 uses CNI for ever if it finds one of its networks when it is first used."""
    (host / files.NETAVARK[0]).parent.mkdir(parents=True)
    (host / files.NETAVARK[0]).touch()
    podman = host / "podman"
    podman.write_text(f"#!/bin/sh\nls {host / NET_D} >> {host}/seen\necho called >> {host}/seen\n")
    podman.chmod(0o755)
    monkeypatch.setenv("PATH", f"{host}:/usr/bin:/bin")
    for number in (1, 2):
        runtime_files.write([network(number)])
    assert (host / "seen").read_text() == "called\n"


def test_networks_of_others_keep_their_names(host: Path, runtime_files: RuntimeFiles) -> None:
    """Podman would print a warning in each command."""
    theirs = host / NET_D / "87-podman-bridge.conflist"
    theirs.write_text('{"name": "podman"}')
    (host / NET_D / "damaged.conflist").write_text("{")
    (host / NETAVARK).mkdir(parents=True)
    (host / NETAVARK / "blue.json").write_text('{"name": "blue", "driver": "bridge"}')
    before = tree(host)
    runtime_files.write([named("podman"), named("blue")])
    ours = tree(host) - before - {f"{path}/overswarm" for path in CNI_PLUGINS}
    assert ours == {f"{NET_D}/zz-overswarm-blue.conflist"}
    assert "bridge" in (host / NETAVARK / "blue.json").read_text()


def test_a_name_cannot_lead_to_another_directory(host: Path, runtime_files: RuntimeFiles) -> None:
    runtime_files.write([named("../../x"), named(""), named("a" * 200), named("-v")])
    assert tree(host) == {f"{path}/overswarm" for path in CNI_PLUGINS[::2]}


def test_nothing_is_written_twice(host: Path, runtime_files: RuntimeFiles) -> None:
    """Podman reads all networks again when the directory has changed."""
    runtime_files.write([network(1)])
    before = (host / NET_D).stat().st_mtime_ns
    runtime_files.write([network(1)])
    assert (host / NET_D).stat().st_mtime_ns == before


def test_other_daemons_of_a_host_keep_their_files_to_themselves(host: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    private = RuntimeFiles(run_dir)
    private.write([network(1)])
    assert (run_dir / "runtimes" / NET_D / "zz-overswarm-backend1.conflist").exists()
    assert not any((host / NET_D).iterdir())
    private.remove()
    assert not any(run_dir.iterdir())


def test_the_plugin_answers_for_itself(host: Path, runtime_files: RuntimeFiles) -> None:
    """Podman forgets a network whose plugin fails, so these answers need no daemon."""
    runtime_files.write([])
    plugin = host / BIN / "overswarm"

    def ask(*words: str, **environment: str) -> dict[str, object]:
        result = subprocess.run(
            [plugin, *words],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
        )
        answer: dict[str, object] = json.loads(result.stdout)
        return answer

    assert ask(CNI_COMMAND="VERSION")["supportedVersions"] == ["1.0.0", "1.1.0"]
    assert ask("info")["api_version"] == "1.0.0"


def test_status_without_a_daemon_is_not_available(tmp_path: Path) -> None:
    RuntimeFiles(tmp_path).write([])
    result = subprocess.run(
        [tmp_path / "runtimes" / BIN / "overswarm"],
        env={"CNI_COMMAND": "STATUS"},
        input=b'{"cniVersion": "1.1.0"}',
        capture_output=True,
        check=False,
    )
    assert (result.returncode, json.loads(result.stdout)["code"]) == (1, 50)


async def test_networks_of_tasks_are_added_before_the_managers_list_the_others(
    host: Path, runtime_files: RuntimeFiles
) -> None:
    runtime_files.write([named("attachable")])
    await CniService(Path(files.RUN_DIR), Watched(None), SharedSubnets()).provide(
        [named("private")]
    )
    found = {path.name for path in (host / NET_D).iterdir()}
    assert found == {"zz-overswarm-attachable.conflist", "zz-overswarm-private.conflist"}


def test_the_subnets_of_other_networks_are_read(host: Path, runtime_files: RuntimeFiles) -> None:
    (host / NETAVARK).mkdir(parents=True)
    runtime_files.write([network(1)])
    netavark = {"name": "new", "driver": "bridge", "subnets": [{"subnet": "fd00:7::/64"}]}
    cni = {"name": "old", "plugins": [{"ipam": {"ranges": [[{"subnet": "10.4.0.0/24"}]]}}]}
    (host / NETAVARK / "new.json").write_text(json.dumps(netavark))
    (host / NET_D / "old.conflist").write_text(json.dumps(cni))
    (host / NET_D / "broken.conf").write_text('{"name": "broken", "subnet": "none"}')
    assert runtime_files.local_subnets() == [
        ("CNI", "old", ip_network("10.4.0.0/24")),
        ("Podman", "new", ip_network("fd00:7::/64")),
    ]


def test_podmans_pools_are_narrowed_only_while_necessary(host, runtime_files) -> None:
    (host / "podman").touch(mode=0o755)
    (host / "etc/containers").mkdir()
    own = '[network]\ndefault_subnet_pools = [{base = "10.0.0.0/22", size = 24}]'
    (host / "etc/containers/containers.conf").write_text(own)
    drop_in = host / PODMAN_DROP_IN

    def pools(overlay: str) -> list[str] | None:
        runtime_files.reserve([ip_network(overlay)])
        if not drop_in.exists():
            return None
        entries = tomllib.loads(drop_in.read_text())["network"]["default_subnet_pools"]
        return [entry["base"] for entry in entries]

    assert pools("10.0.1.0/24") == ["10.0.0.0/24", "10.0.2.0/23"]
    assert pools("10.0.0.0/23") == ["10.0.2.0/23"]
    assert pools("10.89.0.0/24") is None
    assert pools("10.0.0.0/8") is None
    assert pools("10.0.2.0/23")
    runtime_files.remove()
    assert not drop_in.exists()
