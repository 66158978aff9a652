"""Stop orders to the real keeper process, in a network namespace of the test's own."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.waiting import eventually

from agent.keeper import order_files, protocol, shell
from agent.keeper.activation import SocketActivation
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.order_port import CONNECTION_LIMITS
from agent.keeper.orders import Briefing, StoppableTask
from agent.keeper.protocol import GUARD, ORDERS, PORT, Held
from manager.dispatcher.keeper_client import ask_keeper
from swarm import keeper_protocol
from swarm.contract import GOSSIP_PORT
from swarm.linux import libc
from swarm.linux.nftables import Nftables

pytestmark = [pytest.mark.long, pytest.mark.netns]

KEY = bytes(range(32))


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    keepers = []

    def start_keeper(*arguments):
        keepers.append(shell.start_keeper(*arguments))
        return keepers[-1]

    monkeypatch.setattr("agent.keeper.keeper.start_keeper", start_keeper)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        libc.unshare(libc.CLONE_NEWNET)
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield tmp_path
        finally:
            libc.setns(original.fileno(), libc.CLONE_NEWNET)
    for keeper in keepers:
        keeper.kill()
        keeper.wait()


@pytest.fixture
def task():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process


def stop_daemon(run_dir, task, *, stop_signal="USR1", grace=60, container=":"):
    """Leave a keeper for one task. Every process's list of cgroups contains a colon."""
    stoppable = StoppableTask(
        container_id=container, directory=f"/proc/{task.pid}", stop_signal=stop_signal, grace=grace
    )
    briefing = Briefing(node_id="n1", key=KEY, host="127.0.0.1", tasks={"t1": stoppable})
    order_files.save_briefing(run_dir, briefing)
    keeper = SocketKeeper(run_dir)
    duty = KeptSocket(keeper, ORDERS, run_dir)
    with socket.socket(socket.AF_UNIX) as placeholder:
        duty.keep(placeholder)
    keeper.leave()
    duty.socket.close()
    return keeper._process


def ask(*task_ids, encode=keeper_protocol.encode_order):
    """Return whether each task still runs, or None if no keeper answers."""
    order = encode(KEY, os.urandom(16), task_ids)
    reply = asyncio.run(ask_keeper("127.0.0.1", order))
    return reply and keeper_protocol.answer_untrusted(KEY, order, reply).running


def is_free(port):
    with socket.socket() as sock:
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def await_listening():
    listening = f":{GOSSIP_PORT:X} 00000000:0000 0A"
    eventually(Path("/proc/thread-self/net/tcp").read_text, lambda it: listening in it)


@pytest.mark.parametrize(
    ("stop_signal", "grace", "ended_by"),
    [("USR1", 60, signal.SIGUSR1), ("WINCH", 0.1, signal.SIGKILL)],
)
def test_a_task_is_stopped_on_an_order(run_dir, task, stop_signal, grace, ended_by):
    keeper = stop_daemon(run_dir, task, stop_signal=stop_signal, grace=grace)
    await_listening()
    eventually(ask, ())
    assert task.poll() is None
    process = Path(f"/proc/{keeper.pid}")
    assert (process / "comm").read_text() == "swarm-keeper\n"
    assert "swarm-keeper" in (process / "cmdline").read_text().split("\0")
    eventually(lambda: ask("t1"), (False,))
    assert task.wait() == -ended_by
    assert list(order_files.stop_signals(run_dir)) == ["t1"]


def filter_input(*rules):
    with Nftables() as nft:
        chain = "type filter hook input priority 0; " + "; ".join(rules)
        nft.run(f"add table inet t\nflush table inet t\ntable inet t {{ chain c {{ {chain}; }}; }}")


def test_answers_pass_a_stateless_firewall(run_dir, task):
    stop_daemon(run_dir, task)
    await_listening()
    filter_input(f"th dport {GOSSIP_PORT} accept", "tcp flags ack accept", "drop")
    eventually(lambda: ask("t1", encode=keeper_protocol.encode_query), (True,))
    assert task.poll() is None
    task.kill()
    eventually(lambda: ask("t1", encode=keeper_protocol.encode_query), (False,))


def test_gossip_and_idle_connections_do_not_keep_the_leader_out(run_dir, task):
    stop_daemon(run_dir, task)
    await_listening()
    eventually(ask, ())
    with contextlib.ExitStack() as stack:
        oldest, *_, gossip, slow = (
            stack.enter_context(socket.create_connection(("127.0.0.1", GOSSIP_PORT), 60))
            for _ in range(CONNECTION_LIMITS.total + 1)
        )
        assert oldest.recv(1) == b""
        gossip.sendall(b"\x0a")
        assert gossip.recv(1) == b""
        order = keeper_protocol.encode_order(KEY, bytes(16), [])
        slow.sendall(order[:5])
        eventually(ask, ())
        slow.sendall(order[5:])
        slow.shutdown(socket.SHUT_WR)
        assert keeper_protocol.answer_untrusted(KEY, order, slow.recv(100)).running == ()


def test_a_process_that_has_reused_the_pid_is_left_alone(run_dir, task):
    stop_daemon(run_dir, task, container="c" * 64)
    await_listening()
    eventually(lambda: ask("t1"), (False,))
    assert task.poll() is None
    assert not order_files.stop_signals(run_dir)


def test_the_port_is_left_to_a_starting_daemon_and_taken_back_if_that_fails(run_dir, task):
    stop_daemon(run_dir, task)
    await_listening()
    successor = SocketKeeper(run_dir)
    successor.take_over()
    eventually(lambda: is_free(GOSSIP_PORT), True)
    successor.leave()
    successor.inherited[ORDERS][ORDERS].close()
    await_listening()
    eventually(ask, ())


def leave_socket(run_dir, kind, key):
    (marker := run_dir / "socket.kept").touch()
    keeper = SocketKeeper(run_dir)
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 8080))
        keeper.hold(kind, [Held(kind, key, str(marker), (), [sock])])
        keeper.leave()
    return keeper._process


def test_a_keeper_that_does_not_answer_loses_its_ports(run_dir, monkeypatch):
    keeper = leave_socket(run_dir, PORT, "tcp 127.0.0.1 8080")
    keeper.send_signal(signal.SIGSTOP)
    assert not is_free(8080)
    monkeypatch.setattr(protocol, "TIMEOUT", 0.1)
    successor = SocketKeeper(run_dir)
    successor.take_over()
    successor.leave()
    eventually(keeper.poll, -signal.SIGKILL)
    eventually(lambda: is_free(8080), True)


def test_a_failed_duty_is_logged_and_keeps_its_socket(run_dir, capfd):
    leave_socket(run_dir, GUARD, "")
    eventually(lambda: capfd.readouterr().err, lambda it: "keeper.duty.failed" in it)
    assert not is_free(8080)


def test_the_keeper_does_not_hold_the_daemons_pipe_open(tmp_path):
    script = (
        "import pathlib, sys; from agent.keeper.shell import start_keeper;"
        "sys.executable = '/missing/python'; start_keeper(pathlib.Path(sys.argv[1]), [])"
    )
    daemon = subprocess.run(
        [sys.executable, "-c", script, tmp_path], capture_output=True, check=True
    )
    assert b"/missing/python" not in daemon.stderr
    eventually((tmp_path / shell.LOG_FILE).read_text, lambda it: "/missing/python" in it)


@pytest.mark.parametrize(
    ("daemon", "state", "is_stopped"),
    [(7, "inactive", True), (7, "failed", True), (7, "activating", False), (8, "inactive", False)],
)
def test_only_the_socket_unit_of_a_stopped_daemon_is_stopped(
    tmp_path, monkeypatch, daemon, state, is_stopped
):
    (calls := tmp_path / "calls").touch()
    (systemctl := tmp_path / "systemctl").write_text(
        f'#!/bin/sh\necho "$1" >>{calls}; echo {state}\n'
    )
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("LISTEN_PID", "7")
    monkeypatch.setenv("LISTEN_FDNAMES", "swarm.socket")
    SocketActivation(daemon).turn_off()
    assert ("stop" in calls.read_text()) is is_stopped
