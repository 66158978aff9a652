"""A model of a host's kernel, and of the data plane that changes it.

It has routers with their endpoints, routes and nftables sets, but no packets or connections.
"""

import asyncio
import random
from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from types import SimpleNamespace

from agent.balancer.rules import VIRTUAL_ADDRESSES
from agent.dataplane import dataplane
from agent.dataplane.model import ReconcileReport
from agent.dataplane.stall_watch import StallWatch
from support.control_plane.hosts import Responsiveness, this_host
from swarm.errors import HostError, NotFoundError, PreconditionError, SwarmError
from swarm.linux.netns import netns_exists


@dataclass
class Router:
    """The namespace of a network. ``tables`` has the elements of each set, by table and set."""

    endpoints: dict = field(default_factory=dict)
    remote: dict = field(default_factory=dict)
    vips: set = field(default_factory=set)
    tables: dict = field(default_factory=dict)

    def backends(self):
        """Return the addresses to which new connections to virtual addresses go."""
        slots = self.tables.get(VIRTUAL_ADDRESSES.table.name, {}).get("slots4", {})
        vips = set(map(str, self.vips))
        return {target for key, target in slots.items() if key.partition(" ")[0] in vips}

    def routes(self, wanted):
        """Return the addresses of its endpoints, and those in ``wanted`` that have a tunnel.

        Other remote addresses do not count, because routes outlast names by design.
        """
        own = {str(endpoint.addresses[0].ip) for endpoint in self.endpoints.values()}
        return own | (wanted & set(map(str, self.remote)))


class Kernel:
    """The state that outlives a daemon. Its methods are named after those of the reconciler.

    Attributes:
        calls: how slow and unreliable it is. A call that fails changes nothing.
    """

    def __init__(self, world, host):
        self.world = world
        self.host = host
        self.calls = Responsiveness(host.clock, random.Random(world.rng.random()))
        self.routers = {}
        self.fatal_errors = []
        self.namespace_removed = lambda: None

    def end_dataplane(self):
        """Let the running data plane fail in its next check."""
        self.fatal_errors.append(HostError("simulated failure"))
        self.namespace_removed()

    def _router(self, network_id):
        if network_id not in self.routers:
            raise NotFoundError(f"network {network_id} is not on this node")
        return self.routers[network_id]

    def put_network(self, network):
        self.routers.setdefault(network.id, Router())

    def remove_network(self, network_id):
        if self.routers.get(network_id, Router()).endpoints:
            raise PreconditionError(f"network {network_id} still has endpoints here")
        self.routers.pop(network_id, None)

    def attach(self, endpoint):
        self._router(endpoint.network_id).endpoints[endpoint.id] = endpoint

    def settle(self, endpoint):
        if endpoint.id not in self._router(endpoint.network_id).endpoints or _is_gone(endpoint):
            raise NotFoundError(f"endpoint {endpoint.id[:12]} is not attached")
        self.attach(endpoint)

    def detach(self, endpoint_id):
        for router in self.routers.values():
            router.endpoints.pop(endpoint_id, None)

    def forget_gone(self, besides=()):
        """Remove the endpoints whose namespace is gone, and return their IDs."""
        endpoints = (each for router in self.routers.values() for each in router.endpoints.values())
        gone = tuple(each.id for each in endpoints if each.id not in besides and _is_gone(each))
        for endpoint_id in gone:
            self.detach(endpoint_id)
        return gone

    def change_remote_endpoints(self, network_id, changes):
        router = self._router(network_id)
        router.remote = {ip: peer for ip, peer in (router.remote | changes).items() if peer}
        return ()

    def change_vips(self, network_id, add, remove):
        router = self._router(network_id)
        router.vips = (router.vips | set(add)) - set(remove)

    def reconcile(self, wanted, *, defer=False):
        """Adopt even an endpoint without a namespace file, whose link the keeper's sockets hold."""
        linked = {each for router in self.routers.values() for each in router.endpoints}
        tables = {network_id: router.tables for network_id, router in self.routers.items()}
        self.routers = {each.id: Router(tables=tables.get(each.id, {})) for each in wanted.networks}
        for endpoint in wanted.endpoints:
            self.attach(endpoint)
        for peer in wanted.peers:
            self.routers[peer.network_id].remote[peer.ip] = peer
        for network_id, vip in wanted.vips:
            self.routers[network_id].vips.add(vip)
        if any(map(_is_gone, wanted.endpoints)):
            self.world.after(0.5, self.namespace_removed)
        gone = self.forget_gone(besides=linked)
        if not defer:
            return ReconcileReport(gone=gone)
        pending = tuple(each for each in self.routers if each in tables)
        return ReconcileReport(gone=gone, pending=pending)

    # In place of the table writer. Only routers have tables.

    def put(self, place, table, elements, replaced=None):
        if isinstance(place, str):
            tables = self._router(place).tables
            sets = tables[table.name] = {} if replaced is None else tables.get(table.name, {})
            for name, keys in (replaced or {}).items():
                for key in keys:
                    sets.get(name, {}).pop(key, None)
            for name, added in elements.items():
                sets.setdefault(name, {}).update(added)

    def remove(self, place, name):
        self.routers.get(place, Router()).tables.pop(name, None)

    def find_in_logs(self, *_):
        return set()

    def forget(self, *_):
        """Nothing is repaired."""


def _is_gone(endpoint):
    return bool(endpoint.netns) and not netns_exists(endpoint.netns)


class _NoConnections(int):
    """The result of every look at the conntrack table, as a count or as a collection."""

    def __iter__(self):
        return iter(())

    def __len__(self):
        return 0


def _in_kernel(name):
    async def call(self, *args, **options):
        return await self._call(name, partial(getattr(self._kernel, name), *args, **options))

    return call


def _without_effect(name, result=None):
    async def call(self, *_, **__):
        return await self._call(name, lambda: result)

    return call


class Dataplane:
    """Passes calls to the kernel one at a time, as the product's worker thread does."""

    problem = dataplane.Dataplane.problem
    esp_in_udp = lacks_address = False
    exhausted_key = None
    adoption_steps = 0
    unrepaired = ""

    def __init__(self, _, *, gone, problem_changed, **__):
        self._thread = asyncio.get_running_loop()
        self._kernel = this_host().kernel
        self._gone = gone
        self._problem = ""
        self._pending = deque()
        self._ready, self._idle = asyncio.Event(), asyncio.Event()
        self._watch = StallWatch(lambda: next(iter(self._pending), None), problem_changed)
        self.liveness = SimpleNamespace(watch=bool, unreachable=lambda **_: {})
        self.second_addresses = {}
        self.key_exchange = SimpleNamespace(error="", send=None)
        self.table_repairs = Counter()
        self.intact_networks = set()

    put_network = _in_kernel("put_network")
    remove_network = _in_kernel("remove_network")
    attach = _in_kernel("attach")
    settle = _in_kernel("settle")
    detach = _in_kernel("detach")
    change_remote_endpoints = _in_kernel("change_remote_endpoints")
    change_vips = _in_kernel("change_vips")
    reconcile = _in_kernel("reconcile")
    take_over = _without_effect("take_over")
    continue_takeover = _without_effect("continue_takeover", ReconcileReport())
    preflight = _without_effect("preflight", ())
    set_keys = _without_effect("set_keys")
    set_members = _without_effect("set_members")
    set_routes = _without_effect("set_routes")
    reserve_subnets = _without_effect("reserve_subnets")
    host_routes = _without_effect("host_routes", ())
    run_in = _without_effect("run_in", _NoConnections())

    @property
    def stalled_seconds(self):
        return self._watch.stalled_seconds

    async def tables(self, method, *args):
        name = method.__name__
        return await self._call(name, partial(getattr(self._kernel, name), *args))

    async def answering(self, vteps):
        await asyncio.sleep(1)
        host, host_at = self._kernel.host, self._kernel.world.host_at
        return {ip_address(vtep) for vtep in vteps if host.exchanges_with(host_at(str(vtep)))}

    def mtu_limit(self, _):
        return 0

    def watch(self, _):
        """No other program changes the kernel."""

    watch_drift = watch

    async def ready(self):
        await self._ready.wait()

    async def run(self):
        removed = asyncio.Event()
        self._kernel.namespace_removed = partial(
            self._kernel.world.after, 1, self._thread.run, removed.set
        )
        self._ready.set()
        try:
            while await removed.wait():
                removed.clear()
                if self._kernel.fatal_errors:
                    raise self._kernel.fatal_errors.pop()
                if gone := await self._call("check", self._kernel.forget_gone, may_fail=False):
                    self._gone(gone)
        finally:
            self._ready.clear()
            if self._pending:  # a thread cannot be cancelled
                self._idle.clear()
                await self._idle.wait()

    async def _call(self, name, work, *, may_fail=True):
        if not self._ready.is_set():
            raise PreconditionError("the data plane is not running")
        result = self._thread.create_future()
        self._pending.append((result, name, work, may_fail))
        if len(self._pending) == 1:
            self._kernel.calls.later(self._finish)
        self._watch.start()
        try:
            return await result
        finally:
            self._watch.stop_if_idle()

    def _finish(self):
        if self._thread.is_dead:
            return
        kernel = self._kernel
        result, name, work, may_fail = self._pending.popleft()
        try:
            if may_fail and kernel.calls.fails():
                kernel.world.journal.info("KERNEL FAILS", host=kernel.host, call=name)
                raise HostError("simulated failure")
            outcome = partial(result.set_result, work())
        except SwarmError as error:
            outcome = partial(result.set_exception, error)
        kernel.world.rules.backends_written(kernel.host)
        while self._pending and self._pending[0][0].cancelled():
            self._pending.popleft()
        if self._pending:
            kernel.calls.later(self._finish)
        else:
            self._idle.set()
        self._thread.run(lambda: result.done() or outcome())
