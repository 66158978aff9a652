"""A node's data plane."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import signal
import socket
import sys
import threading
import traceback
import types
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.dataplane import stall_watch
from agent.places import HOST
from support.namespaces.shell import sh
from swarm.linux.libnftables import owner
from swarm.linux.netns import in_netns, netns_exists
from swarm.linux.nftables import Nftables


class RunningDataplane:
    """A data plane in an event loop, in a thread of its own."""

    def __init__(self, settings: Any) -> None:
        from agent.dataplane import Dataplane

        self.loop = asyncio.new_event_loop()
        self.gone: list[str] = []
        self.plane = Dataplane(
            settings,
            gone=self.gone.extend,
            problem_changed=lambda: None,
            routes_changed=lambda: None,
        )
        self.new_macs: dict[str, str] = {}
        self.plane.on_new_mac = self.new_macs.__setitem__
        self.version = settings.vtep.version
        self.gossip: socket.socket | None = None
        self.thread = threading.Thread(target=self._run)
        self.thread.start()
        self.call("ready")

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.task = self.loop.create_task(self.plane.run())
        try:
            self.loop.run_until_complete(self.task)
        except asyncio.CancelledError:
            pass
        finally:
            self.loop.close()
            if self.gossip is not None:
                self.gossip.close()

    def _stand_in_for_gossip(self) -> None:
        """Carry the announcements of encrypted links in bare datagrams."""
        from agent.networks.esp_announcements import decode_untrusted, encode

        family = socket.AF_INET if self.version == 4 else socket.AF_INET6
        sock = self.gossip = socket.socket(family, socket.SOCK_DGRAM)
        sock.bind(("", 7946))

        def send(announcements: Any) -> None:
            for announcement in announcements:
                with contextlib.suppress(OSError):
                    sock.sendto(encode(announcement), (str(announcement.destination), 7946))

        def receive() -> None:
            self.plane.key_exchange.receive(decode_untrusted(sock.recv(1500)))

        self.plane.key_exchange.send = send
        self.loop.call_soon_threadsafe(self.loop.add_reader, sock, receive)

    def call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method in the event loop, as the agent does, and wait for its result."""
        if name == "set_keys" and self.gossip is None:
            self._stand_in_for_gossip()
        method = getattr(self.plane, name)

        async def call() -> Any:
            result = method(*args, **kwargs)
            return await result if asyncio.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(60)

    def stop(self) -> None:
        """Cancel the data plane and wait for its end."""
        self.loop.call_soon_threadsafe(self.task.cancel)
        self.thread.join(10)


planes: list[RunningDataplane] = []


def plane_start(settings: Any) -> None:
    """Start a data plane in this process."""
    import structlog

    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    planes.append(RunningDataplane(settings))


def plane(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the data plane."""
    return planes[-1].call(name, *args, **kwargs)


def plane_problem() -> str:
    return planes[-1].plane.problem


_resumed = threading.Event()


def stall_plane() -> None:
    """Block the worker thread until :func:`resume_plane`, and shorten the time to notice that."""
    stall_watch.DATAPLANE_TIMEOUT = 2
    threading.Thread(target=plane, args=("run_in", HOST, lambda _: _resumed.wait(60))).start()


def stall_library() -> None:
    """Like :func:`stall_plane`, but let a call of libnftables hang in another thread."""
    stall_watch.DATAPLANE_TIMEOUT = 2
    send = owner._Helper.call

    def send_to_stopped_helper(helper: Any, *arguments: Any) -> Any:
        if threading.current_thread() is caller:
            helper._process.send_signal(signal.SIGSTOP)
            threading.Thread(target=resume, args=(helper._process,)).start()
        return send(helper, *arguments)

    def resume(process: Any) -> None:
        _resumed.wait(60)
        owner._Helper.call = send
        process.send_signal(signal.SIGCONT)

    def call() -> None:
        with Nftables() as nft:
            nft.run("")

    caller = threading.Thread(target=call)
    owner._Helper.call = send_to_stopped_helper
    caller.start()


def resume_plane() -> None:
    _resumed.set()


def plane_intact_networks() -> set[str]:
    return planes[-1].plane.intact_networks


def plane_fast_path() -> str:
    return planes[-1].plane.fast_path


def plane_nft(network_id: str, commands: str) -> None:
    """Run nft commands in a router or on the host, as other parts of the agent do."""
    plane("run_in", network_id, lambda nft: nft.run(commands))


def forget_programs() -> None:
    """Be an installation that was built without a compiler."""
    use_programs(Path("/nonexistent"))


def use_programs(directory: Path) -> None:
    """Have the next data plane load the BPF programs from another directory."""
    from agent.fastpath import fastpath

    fastpath.PROGRAMS = directory


def forget_tcx() -> None:
    """Attach to the underlay as before Linux 6.6."""
    from agent.fastpath import underlay

    underlay.has_tcx = lambda: False


def pretend_release(release: str) -> None:
    """Have the fast path take the kernel for another version."""
    from agent.fastpath import abilities

    abilities.platform = types.SimpleNamespace(release=lambda: release)


def plane_changes() -> Any:
    """Return what the notifications since the last call are about."""
    from agent.dataplane.repair import _Suspects

    suspects = _Suspects()
    planes[-1].call("_call", planes[-1].plane._repairs._read_notifications, suspects)
    return suspects.networks, suspects.topics


def changed_host_links(node: Any) -> set[str]:
    """Return the host's links whose notifications since the last call need a check."""
    from agent.dataplane.names import HOST_SCOPE

    return node.kernel.notifications()[HOST_SCOPE].links


def plane_gone() -> list[str]:
    """Return the endpoints that were reported as gone."""
    return list(planes[-1].gone)


def plane_new_macs() -> dict[str, str]:
    """Return the MACs that containers have given their addresses, by endpoint."""
    return planes[-1].new_macs


def pause_path_probes() -> None:
    """Keep background probes from changing the path MTUs of a test."""
    planes[-1].plane._paths._is_paused = True


def plane_stop() -> None:
    """Stop the data plane; the kernel's state stays."""
    planes.pop().stop()


def crash(settings: Any, wanted: Any, step: int, name: str, *args: Any) -> bool:
    """Reconcile in a new process that is killed before operation ``step`` of the call that follows.

    Returns whether it was killed; if not, the call had fewer operations and is complete.
    """
    pid = os.fork()
    if pid == 0:
        status = 3
        try:
            running = RunningDataplane(settings)
            running.call("reconcile", wanted)
            left = [step]

            kernel = running.plane._worker.kernel
            apply = kernel.apply

            def one_by_one(scope: str, operations: Any) -> None:
                for operation in operations:
                    if left[0] == 0:
                        os.kill(os.getpid(), signal.SIGKILL)
                    left[0] -= 1
                    apply(scope, (operation,))

            kernel.apply = one_by_one
            running.call(name, *args)
            running.stop()
            status = 0
        except BaseException:  # noqa: BLE001  # a forked process has no caller
            traceback.print_exc()
        finally:
            os._exit(status)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code not in {0, -signal.SIGKILL}:
        raise RuntimeError(f"the process ended with {code}")
    return code != 0


def reconcile_and_stop(settings: Any, wanted: Any) -> tuple[Any, Any, Any]:
    """Reconcile twice and check in a new data plane; return the three results."""
    running = RunningDataplane(settings)
    calls = (("reconcile", wanted), ("reconcile", wanted), ("check",))
    try:
        return tuple(running.call(*call) for call in calls)
    finally:
        running.stop()


def destroy_while_probing(after: float) -> str:
    """Destroy everything some seconds after path probes began; return how the data plane ended."""
    running = planes[-1]

    async def race() -> None:
        probing = asyncio.ensure_future(running.plane.probe_paths())
        await asyncio.sleep(after)
        await running.plane.destroy()
        await probing

    asyncio.run_coroutine_threadsafe(race(), running.loop).result(30)
    plane_stop()
    return "cancelled" if running.task.cancelled() else repr(running.task.exception())


def cancel_examination(after: float) -> str:
    """Cancel a tunnel probe to a silent node after some seconds; return the firewall rules."""
    running = planes[-1]

    async def cancel() -> None:
        task = asyncio.ensure_future(
            running.plane.examine_tunnels([ipaddress.ip_address("192.0.2.2")])
        )
        await asyncio.sleep(after)
        task.cancel()
        await asyncio.wait([task])
        await running.plane.preflight()  # the worker does one thing after the other

    asyncio.run_coroutine_threadsafe(cancel(), running.loop).result(30)
    return sh("nft list tables")


def liveness_counts() -> tuple[int, int]:
    """Return the numbers of liveness probes and of path failures."""
    liveness = planes[-1].plane.liveness
    return liveness.probes, liveness.failures


def send_encrypted_probe(vni: int, vtep: Any) -> bool:
    """Have a liveness probe become due on a path that may be outdated; return if it was sent."""
    from agent.dataplane.plan.liveness_detector import Path, Probe
    from agent.dataplane.plan.liveness_probe import Origin

    liveness, path = planes[-1].plane.liveness, Path(vtep, encrypted=True)

    async def send() -> bool:
        before, origins = liveness.probes, liveness._origins
        liveness._set_origins({path: [Origin(vni, bytes(4), bytes(6))]})
        liveness._detector.check(path)
        liveness._send([Probe(path, 0)])
        liveness._set_origins(origins)
        return liveness.probes > before

    return asyncio.run_coroutine_threadsafe(send(), planes[-1].loop).result(60)


def logged_warnings(function: Any, *args: Any) -> list[str]:
    """Call a function, and return the names of the warnings that it has logged."""
    from structlog.testing import capture_logs

    with capture_logs() as entries:
        function(*args)
    return [entry["event"] for entry in entries if entry["log_level"] == "warning"]


def link_formats(node: Any) -> dict[Any, str]:
    return {peer: link.format for peer, link in node.encryption._links.items()}


def encryption(netns: str) -> Any:
    """Return the state of the IPsec namespace, and the plain packets that it has dropped."""
    from agent.dataplane.drivers import ipsec as driver
    from agent.dataplane.names import TABLE
    from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation

    found, table = [], []
    if exists := netns_exists(netns):
        with in_netns(netns), Nftables() as nft:
            table = nft.list_table("inet", TABLE) or []
            found = list(driver.observe(ipaddress.ip_address("0.0.0.0")))
    parts = (part for item in table if "rule" in item for part in item["rule"]["expr"])
    return SimpleNamespace(
        exists=exists,
        peers={each.remote for each in found if isinstance(each, IpsecPolicy) and each.spi},
        associations=sum(isinstance(each, SecurityAssociation) for each in found),
        dropped_in=sum(part["counter"]["packets"] for part in parts if "counter" in part),
    )
