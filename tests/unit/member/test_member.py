"""Tests restarts and role changes, with stubs for the manager process and cluster components."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import ipaddress
import json
import random
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
from support.waiting import until

from agent.config import Options
from agent.dataplane.dataplane import Dataplane
from agent.dataplane.host.underlay import missing_address
from agent.dataplane.model import DataplaneSettings
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.member import admission, departure, follow, waits
from agent.member import member as module
from agent.member.address import Addresses, HostAddress
from agent.member.addressing import follow_host
from agent.member.member import Member
from agent.member.parts import MemberParts
from agent.member.running import RunningMember
from agent.member.state import MemberInfo, StateDirectory
from agent.member.status import Lifecycle
from agent.session.events import SessionPhase
from agent.status import StandaloneStatus
from agent.watched import Changes, Watched
from swarm.contract import MANAGER_ROLE_FILE
from swarm.errors import DeadlineError, HostError, UnavailableError
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Role
from swarm.identity.ids import new_id
from swarm.identity.keystore import KeyStore
from swarm.model import Peer

NOW = datetime.now(UTC)
ROOT = new_root(NOW)
INFO = MemberInfo(
    node_id=new_id(),
    cluster_id=new_id(),
    manager=False,
    addresses=Addresses(
        listen="0.0.0.0:2377",
        advertise="192.0.2.1",
        advertise_port=2377,
        data_path="192.0.2.1",
        advertise_interface="eth0",
    ),
)


def credentials(role: Role) -> Credentials:
    key, csr = new_key_and_csr()
    cert = ROOT.issue(csr, node_id=INFO.node_id, cluster_id=INFO.cluster_id, role=role, now=NOW)
    return Credentials(root_pem=ROOT.cert_pem, cert_pem=cert, key_pem=key)


class FakeManagerProcess:
    pid: int | None = 1
    status = problem = ""
    locked = False

    def __init__(self, **_: Any) -> None:
        self.removed = Watched(False)

    async def started(self, _: float) -> None:
        pass

    async def lock_checked(self) -> None:
        pass

    async def run(self) -> None:
        await asyncio.get_running_loop().create_future()


class FakeRunningMember:
    """Runs until cancelled, or fails as often as ``failures`` says."""

    failures: ClassVar[list[str]] = []
    networks = None
    dataplane = None
    failure = problem = session_error = ""
    sessions = 0

    def __init__(
        self, _: Any, info: MemberInfo, *__: Any, install: Any, changes: Changes, **___: Any
    ) -> None:
        self.changes = changes
        self.info = info
        self.install: Callable[[Credentials], Any] = install
        self.session = SimpleNamespace(phase=SessionPhase.ACTIVE, urgently=contextlib.nullcontext)

    async def stop_tasks(self) -> None:
        pass

    async def run(self, *_: Any) -> None:
        if self.failures:
            raise HostError(self.failures.pop())
        await asyncio.get_running_loop().create_future()


@pytest.fixture(autouse=True)
def _fakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RunningMember", FakeRunningMember)
    host = [HostAddress(interface="eth0", ip=ipaddress.ip_address("192.0.2.1"))]
    monkeypatch.setattr(follow, "host_addresses", lambda: host)


@contextlib.asynccontextmanager
async def restarted(tmp_path: Path, *, manager: bool, role: Role | None) -> AsyncIterator[Member]:
    """Run a member that finds this state and certificate on disk, and wait until it is active."""
    state = StateDirectory(tmp_path / "state")
    await state.require_unused()
    await state.save(dataclasses.replace(INFO, manager=manager))
    await state.save_managers((Peer(node_id="m", addr="192.0.2.9:2377"),))
    if manager:
        (state.path / "raft").mkdir()
    if role is not None:
        KeyStore(state.certificates).save(credentials(role))
    settings = Options(
        state_dir=state.path, run_dir=tmp_path / "run", hostname="h1", engine=tmp_path / "no.sock"
    )
    parts = MemberParts(manager=FakeManagerProcess)
    member = Member(
        settings, dns=DnsService(NameTable(), rng=random.Random(1)), runtime=None, parts=parts
    )
    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        running = group.create_task(member.run(follow_host))
        await member.ready.wait()
        yield member
        running.cancel()


async def test_restart_continues_in_the_cluster(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        await until(lambda: member.status.lifecycle is Lifecycle.ACTIVE)
        assert member.info == INFO
        assert member.status.manager is None


async def test_interrupted_promotion_is_completed_at_the_next_start(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=Role.MANAGER) as member:
        await until(lambda: member.running is not None)
        assert member.info is not None
        assert member.info.manager
        assert member.status.manager is not None
    config = json.loads((tmp_path / "state" / "manager.json").read_text())
    assert (config["mode"], config["join_addrs"]) == ("join", ["192.0.2.9:2377"])


async def test_interrupted_demotion_is_completed_at_the_next_start(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=True, role=Role.WORKER) as member:
        await until(lambda: member.running is not None)
        assert member.info == INFO
        assert member.status.manager is None
    assert not (tmp_path / "state" / "raft").exists()


async def test_renewed_certificate_of_another_role_changes_the_role(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        await until(lambda: member.running is not None)
        for role in (Role.MANAGER, Role.WORKER):
            renewed = credentials(role)
            await member.running.install(renewed)  # type: ignore[union-attr]
            assert (member.status.manager is not None) is (role is Role.MANAGER)
            assert (tmp_path / "run" / MANAGER_ROLE_FILE).exists() is (role is Role.MANAGER)
            assert KeyStore(tmp_path / "state" / "certificates").load() == renewed


@pytest.mark.usefixtures("steady_clock")
@pytest.mark.parametrize("role", [Role.WORKER, Role.MANAGER])
async def test_member_is_restarted_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: Role
) -> None:
    monkeypatch.setattr(module, "RETRY_BASE", 0.05)
    monkeypatch.setattr(FakeRunningMember, "failures", ["port 4789 is taken"])
    async with restarted(tmp_path, manager=role is Role.MANAGER, role=role) as member:
        await until(lambda: member.status.lifecycle is Lifecycle.ERROR)
        assert member.status.error == "port 4789 is taken"
        await until(lambda: member.status.lifecycle is Lifecycle.ACTIVE)
        assert member.status.error == ""


async def test_a_new_container_waits_for_the_networks_of_a_starting_node(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        await until(lambda: member.running is not None)
        waiting = asyncio.create_task(member.started_networks())
        await asyncio.sleep(0)  # it has looked once
        networks = member.running.networks = SimpleNamespace()  # type: ignore[union-attr, assignment]
        member.running.changes.notify()
        assert await waiting is networks


async def test_lists_wait_only_for_networks_of_an_earlier_run(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        await until(lambda: member.running is not None)
        await member.waits.for_restore()
        (tmp_path / "run" / "netns").mkdir()
        waiting = asyncio.create_task(member.waits.for_restore())
        await asyncio.sleep(0)
        assert not waiting.done()
        member.running.networks = SimpleNamespace()
        member.running.changes.notify()
        await waiting


@pytest.mark.parametrize(
    ("sessions", "blamed"), [(0, "manager did not accept"), (1, "networks did not start")]
)
async def test_a_join_that_takes_too_long_says_which_side_is_slow(
    tmp_path, monkeypatch, sessions, blamed
):
    monkeypatch.setattr(admission, "ACCEPT_TIMEOUT", 0)
    monkeypatch.setattr(admission, "START_TIMEOUT", 0)
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        await until(lambda: member.running is not None)
        member.running.sessions = sessions
        with pytest.raises(DeadlineError, match=blamed):
            await admission._wait_until_accepted(member, asyncio.get_running_loop().create_future())


@pytest.mark.parametrize("step", ["stop_tasks", "withdraw"])
async def test_a_caller_that_gives_up_leaves_no_half_member(tmp_path, monkeypatch, step):
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def slow_step():
        begun.set()
        await may_end.wait()

    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        running = await until(lambda: member.running)
        monkeypatch.setattr(member.plugins if step == "withdraw" else running, step, slow_step)
        monkeypatch.setattr(FakeRunningMember, "leave", lambda _: asyncio.sleep(0), raising=False)
        leaving = asyncio.create_task(departure.leave(member))
        await begun.wait()
        leaving.cancel()
        may_end.set()
        await asyncio.wait({leaving})
        await until(lambda: member.status.lifecycle is Lifecycle.INACTIVE)
        assert await StateDirectory(tmp_path / "state").load() is None


@pytest.mark.parametrize("is_removed", [True, False])
async def test_a_manager_that_ends_before_it_answers_has_left_if_it_was_removed(
    tmp_path, monkeypatch, is_removed
):
    async def leave(_):
        asyncio.get_running_loop().call_soon(member.status.manager.removed.set, is_removed)
        raise UnavailableError("the manager of this node is not running")

    monkeypatch.setattr(departure, "EXIT_TIMEOUT", 10 if is_removed else 0)
    monkeypatch.setattr(FakeRunningMember, "leave", lambda _: asyncio.sleep(0), raising=False)
    async with restarted(tmp_path, manager=True, role=Role.MANAGER) as member:
        await until(lambda: member.running is not None)
        member.manager_client = SimpleNamespace(
            check_leave=lambda *_, **__: asyncio.sleep(0), leave=leave
        )
        with contextlib.nullcontext() if is_removed else pytest.raises(UnavailableError):
            await departure.leave(member)
        assert (member.info is None) is is_removed


async def test_only_dockers_state_stays_active_without_a_session(tmp_path):
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        running = await until(lambda: member.running)
        running.session.phase = None
        assert member.status.local_node_state is Lifecycle.PENDING
        running.sessions = 1
        assert (member.status.lifecycle, member.status.local_node_state) == (
            Lifecycle.PENDING,
            Lifecycle.ACTIVE,
        )
        await member.stop()
        assert (member.status.lifecycle, member.status.local_node_state) == (
            Lifecycle.PENDING,
            Lifecycle.ACTIVE,
        )
        await departure.reset(member)
        member.status.set_info(INFO)
        assert member.status.local_node_state is Lifecycle.PENDING


async def test_clients_wait_for_the_first_session_but_not_forever(tmp_path, monkeypatch):
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        running = await until(lambda: member.running)
        running.session.phase = None
        waiting = asyncio.create_task(member.waits.for_start())
        await asyncio.sleep(0)

        monkeypatch.setattr(waits, "FIRST_SESSION_TIMEOUT", 0.01)
        member.waits.expect_session()
        await member.waits.for_start()
        assert not waiting.done()

        running.sessions = 1
        running.changes.notify()
        await waiting


async def test_leaving_forgets_the_names_of_failed_networks(tmp_path):
    async with restarted(tmp_path, manager=False, role=Role.WORKER) as member:
        member._dns.names.set_network("n1", "blue")
        await departure.reset(member)
        assert not member._dns.names._networks


async def test_lost_certificates_are_reported(tmp_path: Path) -> None:
    async with restarted(tmp_path, manager=False, role=None) as member:
        await until(lambda: member.status.lifecycle is Lifecycle.ERROR)
        assert "leave the swarm with --force and join again" in member.status.error


async def test_only_the_member_reports_a_lost_address(tmp_path: Path) -> None:
    status = StandaloneStatus()
    running = RunningMember(
        Options(state_dir=tmp_path / "state", run_dir=tmp_path / "run", hostname="h1"),
        INFO,
        credentials(Role.WORKER),
        state_dir=StateDirectory(tmp_path / "state"),
        dns=None,
        runtime=None,
        plugins=SimpleNamespace(engine=None),
        install=None,
        changes=Changes(),
        briefer=None,
        status=status,
        parts=MemberParts(routes_label=str),
    )
    settings = DataplaneSettings(vtep=ipaddress.ip_address("192.0.2.1"), run_dir=tmp_path / "run")
    running.dataplane = running._started_dataplane = Dataplane(
        settings, gone=lambda _: None, problem_changed=lambda: None, routes_changed=lambda: None
    )
    running.dataplane._set_problem("eth0 is down")
    assert running.problem == "eth0 is down"
    running.dataplane._set_problem(missing_address(settings))
    assert running.problem == ""
    status.host_problem = "192.0.2.1 is gone"
    assert running.problem == status.host_problem
