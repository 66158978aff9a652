"""Restarts the agent's real networking parts on one host, and steps through their takeover.

Each life of the agent is a forked process, so that it can be killed. As a program, this plays one
scenario: ``DIRECTORY first-request``, or ``DIRECTORY random SEED``.
"""

from __future__ import annotations

import asyncio
import importlib
import itertools
import os
import random
import re
import signal
import subprocess
import sys
import traceback
from ipaddress import ip_address
from pathlib import Path

from agent.dataplane import Dataplane, DataplaneSettings
from agent.dataplane.names import router_name
from agent.dataplane.plan.objects import ContainerInterface
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.gossip import ChangeKind, TableChange
from agent.gossip.records import PEER_TABLE, PeerRecord
from agent.linux.rtnetlink import loopback_up
from agent.networks import AttachRequest, NetworkService, ServiceConfig, Stage
from agent.runtime.watcher import ContainerWatcher
from support.samples.networks import FakeSession
from swarm import model
from swarm.contract import VNI_OPTION
from swarm.linux.netns import NetnsDirectory, in_netns, in_new_netns, own_netns

VTEP = ip_address("192.0.2.1")
NETS = (1, 2, 3)
SLOTS = (2, 3, 4)
"""The last bytes of the containers' addresses. The first container of a network never leaves."""
PATIENCE = 120


def network(net: int) -> model.Network:
    return model.Network(
        id=f"net{net}".ljust(25, "x"),
        spec=model.NetworkSpec(annotations=model.Annotations(name=f"net{net}")),
        driver_state=model.Driver(name="overlay", options={VNI_OPTION: str(4096 + net)}),
        ipam=model.IPAMOptions(configs=(model.IPAMConfig(subnet=f"10.0.{net}.0/24"),)),
    )


def shell(netns: str, script: str) -> str:
    with in_netns(netns):
        return subprocess.check_output(["sh", "-ec", script], text=True)


def new_netns() -> str:
    with in_new_netns():
        loopback_up()
        return f"/proc/{os.getpid()}/fd/{own_netns()}"


class Host:
    """What outlasts the agent: the kernel and the run directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.routers = NetnsDirectory(directory / "netns")
        self.netns = new_netns()
        self.boxes = {box: new_netns() for box in itertools.product(NETS, SLOTS)}
        shell(
            self.netns,
            "ip link add eth0 up type veth peer eth1; ip link set eth1 up;"
            f"ip address add {VTEP}/24 dev eth0",
        )

    def router(self, net: int) -> str:
        return str(self.routers.path(router_name(network(net).id)))

    def live(self, scenario, *, defer: bool = True) -> None:
        """Run an agent, and kill it at the end of a scenario."""
        if not (pid := os.fork()):
            try:
                with in_netns(self.netns):
                    asyncio.run(Agent(self).run(scenario, defer=defer))
            except BaseException:  # noqa: BLE001  # a forked process has no caller
                traceback.print_exc()
            os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL

    def snapshot(self) -> dict[str, list[str]]:
        """Return each namespace's addresses, routes and tables, with the addresses in its rules."""
        listing = "ip -4 -o address; ip -4 route show table all; ip neighbour show nud permanent"
        state = {}
        for netns in (*map(self.router, NETS), *self.boxes.values()):
            lines = shell(netns, listing).splitlines()
            if any("10.0." in line for line in lines):  # Otherwise it is not attached.
                rules = shell(netns, "nft list ruleset")
                state[netns] = sorted({*lines, *re.findall(r"table .*|10\.0\.\d+\.\d+", rules)})
        return state


class Agent:
    """One life of the agent. Its background takeover only takes the steps that it is given.

    Attributes:
        compared: the scopes and the containers' namespaces that the data plane has read.
    """

    def __init__(self, host: Host) -> None:
        self.host = host
        self.compared: set[str] = set()
        self.steps = asyncio.Semaphore(0)

    async def run(self, scenario, *, defer: bool) -> None:
        directory = self.host.directory
        settings = DataplaneSettings(
            vtep=VTEP, run_dir=directory, raise_limits=False, check_interval=3600
        )
        self.plane = Dataplane(
            settings, gone=lambda _: None, routes_changed=lambda: None, problem_changed=lambda: None
        )
        dns = DnsService(NameTable(), rng=random.Random(1))
        dns.dataplane, session = self.plane, FakeSession([])
        session.up.set()
        reconcile = self.plane.reconcile
        if not defer:
            self.plane.reconcile = lambda wanted, **_: reconcile(wanted)
        async with asyncio.timeout(PATIENCE), asyncio.TaskGroup() as group:
            group.create_task(self.plane.run())
            group.create_task(dns.run())
            await self.plane.ready()
            self.kernel = kernel = self.plane._worker.kernel
            kernel.observe = self._counted(kernel.observe)
            kernel.observe_containers = self._counted(kernel.observe_containers)
            service = NetworkService(
                vtep=VTEP,
                session=session,
                dataplane=self.plane,
                dns=dns,
                run_dir=directory,
                node=None,
                keeper=None,
                watcher=ContainerWatcher(None, find_empty=lambda _: set()),
            )
            service._operations.idle = lambda _: self.steps.acquire()
            self.networks, self.local = service.networks, service.networks.local
            group.create_task(service.run(lambda _: None))
            await self.local.restored.wait()
            await scenario(self)
            os.kill(os.getpid(), signal.SIGKILL)

    def _counted(self, observe):
        def counted(scope, wanted):
            inside = (each for each in wanted.values() if isinstance(each, ContainerInterface))
            self.compared |= {scope, *(interface.netns for interface in inside)}
            return observe(scope, wanted)

        return counted

    def die_after(self, count: int) -> None:
        """Kill the process once it has executed ``count`` more kernel operations."""
        apply, numbers = self.kernel.apply, itertools.count()

        def one_by_one(scope, operations) -> None:
            for operation in operations:
                if next(numbers) == count:
                    os.kill(os.getpid(), signal.SIGKILL)
                apply(scope, (operation,))

        self.kernel.apply = one_by_one

    async def attach(self, net: int, slot: int) -> None:
        name, netns, address = f"box{net}{slot}", self.host.boxes[net, slot], f"10.0.{net}.{slot}"
        service = ServiceConfig(
            service_id=f"s{net}", service_name="web", virtual_ips=(f"10.0.{net}.200",)
        )
        request = AttachRequest(
            target=f"net{net}", container_id=name, container_name=name, netns=netns, service=service
        )
        assigned = model.NetworkAttachment(network=network(net), addresses=(f"{address}/24",))
        await self.networks.connector.attach_task(request, name, assigned)
        self.networks.backends.set_stage(name, Stage.SERVING)
        assert address in shell(netns, "ip -4 address")
        assert address in shell(self.host.router(net), "ip route")

    async def detach(self, net: int, slot: int) -> None:
        await self.networks.detacher.detach_container(f"box{net}{slot}")
        assert "eth0" not in shell(self.host.boxes[net, slot], "ip link")

    async def move(self, net: int, node: int) -> None:
        """Let gossip report a network's remote endpoint on a node, and wait for the kernel."""
        vtep = f"192.0.2.{node}"
        record = PeerRecord(
            endpoint_ip=f"10.0.{net}.99/24",
            endpoint_mac="02:42:0a:00:00:63",
            tunnel_endpoint_ip=vtep,
        )
        where = {"table": PEER_TABLE, "network": network(net).id, "key": "far", "owner": "other"}
        self.local.entry_changed(
            TableChange(kind=ChangeKind.CREATE, value=record.encode(), **where)
        )
        await self.local.update_remote(self.local.by_id[network(net).id])

    async def step(self, *_: int) -> None:
        self.steps.release()
        await self.plane.host_routes()  # Let the step begin.

    async def finish(self) -> None:
        """Complete the takeover, after which a full check must find nothing to repair."""
        for _ in range(100):
            self.steps.release()
        await self.local.taken_over.wait()
        await self.local.balancer._write_changes()
        result = await self.plane.check()
        assert (result.drift, result.failures, self.networks.error) == (0, (), ""), result
        assert await self.local.takeover_warnings() == ()

    async def fill(self) -> None:
        for net in NETS:
            for slot in SLOTS[:2]:
                await self.attach(net, slot)
            await self.move(net, 2)
        await self.finish()


def first_request(host: Host) -> None:
    async def scenario(agent: Agent) -> None:
        def routers() -> set[int]:
            return {net for net in NETS if router_name(network(net).id) in agent.compared}

        assert routers() == set()
        await agent.attach(2, 4)
        assert routers() == {2}
        await agent.move(3, 4)
        assert "192.0.2.4" in shell(host.router(3), "bridge fdb")
        await agent.local.may_announce.wait()
        await agent.local.balancer._write_changes()
        assert routers() == {2, 3}
        old = {netns for (_, slot), netns in host.boxes.items() if slot != 4}
        assert not agent.compared & old
        (warning,) = await agent.local.takeover_warnings()
        assert "has not checked" in warning.text
        await agent.finish()

    shell(host.router(1), "nft flush ruleset")
    shell(host.boxes[2, 2], "ip address flush dev eth0; ip address flush dev gw0")
    host.live(scenario)
    assert "10.0.1.200" in shell(host.router(1), "nft list ruleset")


def random_history(host: Host, seed: str) -> None:
    rng = random.Random(seed)
    for _ in range(4):
        netns = rng.choice([*map(host.router, NETS), *host.boxes.values()])
        shell(
            netns,
            rng.choice(["nft flush ruleset", "ip -4 route flush root 10.0.0.0/16", "true"]),
        )
        actions = rng.choices([Agent.attach, Agent.detach, Agent.move, Agent.step], k=6)
        calls = [(action, rng.choice(NETS), rng.choice(SLOTS[1:])) for action in actions]
        operations = rng.randrange(60)

        async def scenario(agent: Agent, calls=calls, operations=operations) -> None:
            agent.die_after(operations)
            for action, net, slot in calls:
                await action(agent, net, slot)

        host.live(scenario)
    host.live(Agent.finish)
    deferred = host.snapshot()
    host.live(Agent.finish, defer=False)
    full = host.snapshot()
    assert deferred == full, [set(deferred.get(key, ())) ^ set(full[key]) for key in full]


def main(directory: str, scenario: str, *arguments: str) -> None:
    importlib.import_module("agent.dns.server")  # once, and not in each life
    host = Host(Path(directory))
    try:
        host.live(Agent.fill)
        {"first-request": first_request, "random": random_history}[scenario](host, *arguments)
    finally:
        host.routers.remove_directory()


if __name__ == "__main__":
    main(*sys.argv[1:])
