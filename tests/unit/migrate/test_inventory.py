"""What counts as a difference after a migration, and how Docker's configuration is put back."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarm.errors import HostError
from swarmctl.migrate import probes
from swarmctl.migrate.check import immovable
from swarmctl.migrate.dockerd import Config
from swarmctl.migrate.inventory import Container, Inventory, OverlayPath, Promise, differences
from swarmctl.migrate.journal import Journal, Plan
from swarmctl.migrate.plan import announce

SOLO = Container(
    id="1",
    name="solo",
    started_at="noon",
    networks={"blue": "10.0.1.5"},
    ports=("80->80/tcp",),
    volumes=("files",),
)
DB = Container(id="2", name="db.1.t", task_id="t", volumes=("data",), named_volumes=("data",))
BEFORE = Inventory(
    containers=(SOLO, DB),
    open_ports=("192.0.2.1:80",),
    open_paths=(OverlayPath(source="t", network="blue", node="192.0.2.2", peers=("10.0.1.9",)),),
    running={"db": 1, "web": 2},
    elsewhere={"w": "web"},
    plain_docker="manager",
)


def problems(promise: Promise = Promise.ADOPT, before: Inventory = BEFORE, **changes) -> list[str]:
    return [each.problem for each in differences(before, replace(before, **changes), promise)]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"started_at": "night"}, "solo has restarted"),
        ({"networks": {}}, "solo is not connected to blue"),
        (
            {"networks": {"blue": "10.0.1.6"}},
            "solo has the address 10.0.1.6 on blue, instead of 10.0.1.5",
        ),
        ({"ports": ()}, "solo no longer publishes 80->80/tcp"),
        ({"volumes": ()}, "solo has lost files"),
    ],
)
def test_each_change_of_a_container_is_a_difference(change, problem):
    assert problems(containers=(replace(SOLO, **change), DB)) == [problem]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"containers": (SOLO,)}, "db.1.t does not run"),
        ({"open_ports": ()}, "port 192.0.2.1:80 does not accept connections"),
        ({"open_paths": ()}, "db.1.t no longer reaches blue on the node 192.0.2.2 (10.0.1.9)"),
        ({"running": {"db": 1, "web": 1}}, "service web runs 1 of its 2 tasks"),
        ({"elsewhere": {"other": "web"}}, "service web has lost a task on another node"),
        ({"plain_docker": ""}, "plain 'docker' does not see the swarm"),
    ],
)
def test_each_loss_of_the_host_or_the_swarm_is_a_difference(change, problem):
    assert problems(**change) == [problem]


def test_what_was_announced_is_no_difference():
    assert problems(Promise.DRAIN, containers=(SOLO,)) == []
    restarted = replace(SOLO, started_at="night", networks={"blue": "10.0.1.6"})
    assert problems(Promise.RESTART, containers=(restarted, replace(DB, id="3", task_id="u"))) == []
    assert problems(Promise.RESTART, containers=(restarted,)) == [
        "service db no longer uses its volume data on this host"
    ]


def test_a_task_with_the_socket_needs_a_healthy_replacement():
    proxy = replace(DB, has_socket=True)
    before = Inventory(containers=(proxy,))
    for now in (proxy, replace(proxy, id="3", is_healthy=False)):
        assert problems(before=before, containers=(now,)) == [
            "db.1.t has no working replacement yet"
        ]
    assert problems(before=before, containers=(replace(proxy, id="3"),)) == []
    assert problems(Promise.AWAIT_PROMOTION, before) == []


@pytest.mark.parametrize("promise", [Promise.ADOPT, Promise.DRAIN])
def test_a_container_with_the_socket_restarts_before_its_sidecar(promise):
    sidecar = Container(id="3", name="sidecar", netns_owner=SOLO.id)
    before = Inventory(containers=(sidecar, replace(SOLO, has_socket=True)))
    assert [container.name for container in before.to_restart] == ["solo", "sidecar"]
    config = Config(path="/a", original=None) if promise is Promise.ADOPT else None
    assert "are restarted: solo." in " ".join(announce(Plan(before=before, config=config)))
    assert "solo has not been restarted" in problems(promise, before)
    restarted = tuple(replace(old, started_at="night") for old in before.containers)
    assert problems(promise, before, containers=restarted) == []


def test_the_check_names_the_address_of_clients_on_localhost():
    plan = Plan(before=Inventory(), mesh_subnets=("10.0.0.0/24",))
    assert " ".join(announce(plan)).count("169.254.6.5") == 1
    assert "169.254.6.5" not in " ".join(announce(Plan(before=Inventory())))


def test_a_port_that_hangs_up_does_not_count_as_open(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        target = f"127.0.0.1:{server.getsockname()[1]}"
        assert probes.open_ports([target]) == (target,)
        server.accept()[0].close()
        monkeypatch.setattr(probes, "HANGUP_SECONDS", 60)
        pool.submit(server.accept).add_done_callback(lambda done: done.result()[0].close())
        assert probes.open_ports([target]) == ()


def test_the_probes_of_a_large_swarm_are_limited():
    nodes = [f"192.0.2.{number}" for number in range(probes.MAX_NODES + 1)]
    tasks = [
        {
            "Name": "web",
            "EndpointID": "e",
            "EndpointIP": f"10.0.1.{peer}",
            "Info": {"Host IP": node},
        }
        for node in nodes
        for peer in range(probes.MAX_PEERS + 1)
    ]
    answers = {
        "/networks": [{"Id": "b", "Name": "blue", "Driver": "overlay"}],
        "/networks/b": {"Containers": {}, "Services": {"web": {"Tasks": tasks}}},
    }
    docker = SimpleNamespace(call=lambda _, path, **__: answers[path])
    paths = probes.overlay_paths(docker, [SOLO, DB])
    assert [len(path.peers) for path in paths] == [probes.MAX_PEERS] * probes.MAX_NODES


def test_the_plan_outlasts_an_interruption(tmp_path):
    journal, plan = Journal(tmp_path), Plan(before=BEFORE, config=Config(path="/a", original=None))
    assert journal.load_plan() == Plan()  # a migration that an earlier release began
    journal.save_plan(plan)
    assert journal.load_plan() == plan


@pytest.mark.parametrize("original", [None, "", '{ "debug":true }\r\n', '{"live-restore": false}'])
def test_dockers_configuration_is_put_back_exactly(tmp_path, original):
    path = tmp_path / "daemon.json"
    if original is not None:
        path.write_bytes(original.encode())
    config = Config(path=str(path), original=original)
    config.set_live_restore(value=True)
    assert json.loads(path.read_text()) == json.loads(original or "{}") | {"live-restore": True}
    config.put_back()
    assert (path.read_bytes().decode() if path.exists() else None) == original


def test_later_changes_to_dockers_configuration_are_kept(tmp_path):
    path = tmp_path / "daemon.json"
    config = Config(path=str(path), original=None, pinned='{"host-gateway-ip": "172.17.0.1"}')
    config.set_live_restore(value=True)
    assert "172.17.0.1" in path.read_text()
    path.write_text(json.dumps(json.loads(path.read_text()) | {"debug": True}))
    config.set_live_restore(value=False)
    config.put_back()
    assert json.loads(path.read_text()) == {"live-restore": False, "debug": True}
    path.write_text("{")
    with pytest.raises(HostError, match="not a JSON object"):
        config.set_live_restore(value=True)


def test_a_mount_point_cannot_be_moved_aside(tmp_path):
    assert "is a mount point" in immovable(Path("/proc"))
    assert immovable(tmp_path) == ""
