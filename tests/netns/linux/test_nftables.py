"""nftables transactions in network namespaces."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from unittest import mock

import pytest

from swarm.errors import HostError
from swarm.linux.libnftables import channel, owner
from swarm.linux.netns import in_netns
from swarm.linux.nftables import LibraryCrashError, Nftables, NftablesError
from swarmctl.lab.processes import start_time, wait_until


def test_a_transaction_applies_to_the_namespace_only(netns: str) -> None:
    with in_netns(netns), Nftables() as nft:
        nft.run("add table ip t\nadd chain ip t c")
        assert [item["table"]["name"] for item in nft.query("list tables")] == ["t"]
        assert nft.chains("ip", "t") == {"c"}
    with Nftables() as nft:
        assert nft.list_table("ip", "t") is None
        assert nft.chains("ip", "t") == set()


def test_counters_are_those_of_one_table(netns: str) -> None:
    with in_netns(netns), Nftables() as nft:
        for packets, table in enumerate(("inet t", "inet other", "ip t"), 1 << 40):
            nft.run(f"add table {table}\nadd counter {table} c {{ packets {packets} bytes 1 }}")
        assert nft.counters("inet", "t") == {"c": 1 << 40}
        assert nft.counters("inet", "missing") == {}


def test_a_context_keeps_the_namespace_in_which_it_was_created(netns: str) -> None:
    with in_netns(netns):
        nft = Nftables()
    nft.run("add table ip t")
    nft.close()
    nft.close()
    with pytest.raises(ValueError, match="closed"):
        nft.run("add table ip t")
    with in_netns(netns), Nftables() as again:
        assert again.list_table("ip", "t")


def test_a_rejected_transaction_leaves_nothing_behind(netns: str) -> None:
    with in_netns(netns), Nftables() as nft:
        with pytest.raises(NftablesError, match="No such file"):
            nft.run("add table ip t\nadd chain ip nosuchtable c")
        assert nft.query("list tables") == []


def test_a_syntax_error_is_explained(netns: str) -> None:
    with in_netns(netns), Nftables() as nft, pytest.raises(NftablesError, match="syntax error"):
        nft.run("add nonsense")


def test_a_context_is_closed_in_a_thread_that_ends(netns: str) -> None:
    """The kernel may take long, and a thread that stayed would keep the namespace alive."""
    with in_netns(netns), Nftables() as nft:
        nft.run("add table ip t\ndelete table ip t")
    for thread in threading.enumerate():
        if thread.name == "nft-close":
            thread.join()
    inode = Path(netns).stat().st_ino

    def left() -> bool:
        for namespace in Path("/proc/self/task").glob("*/ns/net"):
            with contextlib.suppress(OSError):  # the thread has just ended
                if namespace.stat().st_ino == inode:
                    return False
        return True

    # The kernel needs a moment to end a thread that Python has joined.
    wait_until(left, seconds=5, what=lambda: "a thread stays in the namespace", pause=0.01)


def test_tables_and_chains_are_found_without_the_library(netns: str, monkeypatch) -> None:
    with in_netns(netns), Nftables() as nft:
        nft.run("add table ip t\nadd chain ip t c\nadd table inet tt\nadd chain inet tt d")
        monkeypatch.delattr(owner, "call")
        assert nft.tables() == [("ip", "t"), ("inet", "tt")]
        assert (nft.has_table("ip", "t"), nft.has_table("inet", "t")) == (True, False)
        assert (nft.has_chain("ip", "t", "c"), nft.has_chain("ip", "t", "d")) == (True, False)
        assert not nft.has_chain("ip6", "t", "c")
        assert nft.chains("inet", "tt") == {"d"}
        assert nft.list_table("inet", "t") is None


@pytest.mark.parametrize(
    ("commands", "seen"),
    [
        ("add chain inet ours c { type filter hook input priority 0; }", ["inet ours"]),
        ("add rule inet ours c meta mark set ip saddr map { 192.0.2.1 : 1 }", ["inet ours"]),
        ("table inet ours { chain c { counter ip saddr 192.0.2.1; }; }", ["inet ours"]),
        ("list counters table inet ours", ["inet ours"]),
        ("add table inet ours-too; flush table filter", ["ip filter", "inet ours-too"]),
    ],
)
def test_the_library_sees_exactly_the_tables_that_commands_name(
    netns: str, monkeypatch, commands: str, seen: list[str]
) -> None:
    existing = ("ip filter", "ip saddr", "ip ours", "inet our", "inet ours", "inet ours-too")
    call = owner.call
    with in_netns(netns), Nftables() as nft:
        nft.run("\n".join(f"add table {table}" for table in existing))
        monkeypatch.setattr(owner, "call", lambda sock, _, *rest: call(sock, "list tables", *rest))
        assert re.findall(r"table (\S+ \S+)", nft.text(commands)) == seen


def test_interfaces_are_looked_up_in_the_namespace_of_the_connection(netns: str) -> None:
    with in_netns(netns):
        subprocess.run(["ip", "link", "add", "inside", "type", "veth"], check=True)
        nft = Nftables()
    with nft:
        nft.run("table ip t { chain c { iif inside accept; }; }")
        assert 'iif "inside" accept' in nft.script("ip t")


def test_a_listing_is_whole_while_other_threads_change_the_ruleset(netns: str) -> None:
    def work(name: str) -> int:
        with in_netns(netns), Nftables() as nft:
            nft.run(f"table ip {name} {{ chain c {{ }}; }}")
            for port in range(25):
                nft.run(f"add rule ip {name} c iif lo tcp dport {{ {port}, 99 }}")
                listing = nft.list_table("ip", name)
                assert sum("rule" in item for item in listing) == port + 1
        return port

    with ThreadPoolExecutor() as threads:
        assert list(threads.map(work, ("a", "b", "c"))) == [24] * 3


# --- the helper process ----------------------------------------------------------------------


def helpers(parent: int | str = "self") -> list[int]:
    found = []
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # The thread or the child has ended.
            for pid in children.read_text().split():
                if b"libnftables" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    found.append(int(pid))
    return found


@pytest.fixture
def nft(netns: str) -> Iterator[Nftables]:
    with in_netns(netns):
        opened = Nftables()
    with opened:
        opened.run("add table ip t")
        yield opened


@contextlib.contextmanager
def hanging_call(nft: Nftables) -> Iterator[tuple[int, Future]]:
    """Stop the helper, and provide its PID and a call that waits for it."""
    (helper,) = helpers()
    os.kill(helper, signal.SIGSTOP)
    os.waitid(os.P_PID, helper, os.WSTOPPED)
    sent = threading.Event()
    send = channel.send

    def send_and_tell(*arguments) -> None:
        send(*arguments)
        sent.set()

    with ThreadPoolExecutor() as thread:
        with mock.patch.object(channel, "send", send_and_tell):
            call = thread.submit(nft.list_table, "ip", "t")
            assert sent.wait(60)
        try:
            yield helper, call
        finally:
            if helper in helpers():
                os.kill(helper, signal.SIGCONT)


def test_the_helper_keeps_no_namespace(nft, netns: str) -> None:
    (helper,) = helpers()
    assert not Path(f"/proc/{helper}/ns/net").samefile(netns)
    ours = Path(f"/proc/self/fd/{nft._socket.fileno()}").readlink()
    for descriptor in Path(f"/proc/{helper}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The helper is preparing for the next call.
            assert descriptor.readlink() != ours
            assert not descriptor.samefile(netns)


@pytest.mark.parametrize(
    ("number", "kind", "text"),
    [
        (signal.SIGSEGV, LibraryCrashError, r"crashes on the table ip t \(Segmentation fault\)"),
        (signal.SIGKILL, HostError, r"was ended \(Killed\) on the table ip t"),
    ],
)
def test_the_end_of_the_helper_fails_one_call_and_names_the_cause(nft, number, kind, text) -> None:
    with hanging_call(nft) as (helper, call):
        os.kill(helper, number)
    with pytest.raises(kind, match=text) as caught:
        call.result()
    assert caught.type is kind
    assert nft.list_table("ip", "t")


def test_a_helper_that_has_ended_between_calls_is_replaced(nft) -> None:
    (helper,) = helpers()
    os.kill(helper, signal.SIGKILL)
    os.waitid(os.P_PID, helper, os.WEXITED | os.WNOWAIT)
    assert nft.list_table("ip", "t")


def test_a_hanging_call_does_not_stop_other_threads(nft, netns: str) -> None:
    with hanging_call(nft) as (_, call), in_netns(netns), Nftables() as other:
        other.run("add chain ip t c")
        assert not call.done()
    assert call.result()
    assert len(helpers()) == 1


def test_a_hanging_call_ends_with_an_error(nft, monkeypatch) -> None:
    monkeypatch.setattr(owner, "TIMEOUT", 0.05)
    with hanging_call(nft) as (helper, call):
        assert str(call.exception()) == "libnftables hung for 0.05 s on the table ip t"
        assert helper not in helpers()
    monkeypatch.undo()
    assert nft.list_table("ip", "t")


@pytest.mark.parametrize("program", ["/nonexistent", "/bin/false"])
def test_a_helper_that_cannot_start_leaves_the_working_one(nft, netns, monkeypatch, program):
    monkeypatch.setattr(sys, "executable", program)
    with (
        hanging_call(nft) as (helper, call),
        in_netns(netns),
        Nftables() as other,
        pytest.raises(HostError, match="libnftables"),
    ):
        other.run("add chain ip t c")
    assert call.result() == nft.list_table("ip", "t")
    assert list(helpers()) == [helper]


def test_a_helper_that_outlives_sigkill_does_not_hold_its_caller(nft, monkeypatch) -> None:
    unkilled = []
    monkeypatch.setattr(owner, "TIMEOUT", 0.05)
    monkeypatch.setattr(owner, "EXIT_TIMEOUT", 0.01)
    monkeypatch.setattr(subprocess.Popen, "kill", lambda process: unkilled.append(process))  # noqa: PLW0108
    with hanging_call(nft) as (_, call):
        assert "libnftables hung" in str(call.exception(60))
        monkeypatch.undo()
        assert nft.list_table("ip", "t")
    unkilled[0].wait()


def test_the_number_of_helpers_is_limited(nft, monkeypatch) -> None:
    monkeypatch.setattr(owner._pool, "places", threading.BoundedSemaphore(1))
    with ThreadPoolExecutor() as thread, Nftables() as other:
        with hanging_call(nft):
            waiting = thread.submit(other.run, "")
            assert not wait([waiting], 2 * owner.BUSY_WAIT).done
        waiting.result()


def test_only_the_helper_loads_the_library_and_it_ends_with_its_owner(netns: str) -> None:
    program = "from swarm.linux.nftables import *; Nftables().run(''); print(); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with in_netns(netns), subprocess.Popen([sys.executable, "-uc", program], **pipes) as process:
        process.stdout.readline()
        (helper,) = helpers(process.pid)
        maps = [Path(f"/proc/{pid}/maps").read_text() for pid in (process.pid, helper)]
        process.kill()
    assert ["libnftables.so" in text for text in maps] == [False, True]
    wait_until(lambda: not start_time(helper), seconds=30, what="the helper stays")
