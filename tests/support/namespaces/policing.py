"""A node's policies, and the other owners of nftables tables."""

from __future__ import annotations

import asyncio
import functools
import importlib
import random
import time

from agent.endpoints import NetworkMember
from agent.nft.writer import TableWriter
from agent.places import HOST
from support.namespaces.dataplanes import planes
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables


class GivenMembers:
    """The members of a network, as the test has set them."""

    def __init__(self, members):
        self.members, self.local = dict(members), {}
        self.member, self.addresses = self.members.get, self.members.keys

    def watch_members(self, changed):
        self.changed = changed


class NoSession:
    async def follow(self, read):
        await asyncio.Future()


_state = {}


def _in_loop(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, planes[-1].loop).result(120)


def policy_start(path, network_id, members):
    """Start policies for the newest data plane, as a restarted agent would."""
    from agent.policy import Policies

    plane = planes[-1]

    async def start():
        policies = Policies(NoSession(), plane.plane, path)
        _state.update(policies=policies, members=GivenMembers(members), network=network_id)
        policies.add_network(network_id, _state["members"], adopted=True)
        policies.restored()
        task = asyncio.ensure_future(policies.run())
        plane.task.add_done_callback(lambda _: task.cancel())
        await policies.apply(network_id)
        await policies.apply(HOST)

    _in_loop(start())


def policy_update(message=None, members=None, limited=None):
    """Apply a policy message, member changes and outbound limits; return the duration."""
    from swarm.api.overswarm.v1.policy_pb2 import WatchPoliciesResponse

    async def update():
        start, given, policies = time.perf_counter(), _state["members"], _state["policies"]
        given.members |= members or {}
        if limited is not None:
            given.local = {
                interface: NetworkMember(owner=owner, local=True, outbound=(interface, rules))
                for interface, (owner, rules) in limited.items()
            }
        given.changed(members or ())
        if message is not None:
            await policies.received(WatchPoliciesResponse.FromString(message))
        await policies.apply(_state["network"])
        await policies.apply(HOST)
        return time.perf_counter() - start

    return _in_loop(update())


def policy_admit(interface, answer):
    return _in_loop(_state["policies"].gate.admit(interface, answer))


def set_constants(module, **values):
    vars(importlib.import_module(module)).update(values)


def policy_check():
    """Compare the tables with the kernel now; return how often they have differed so far."""

    async def check():
        for scope in (_state["network"], HOST):
            await planes[-1].plane.tables(TableWriter.check, scope)
        return planes[-1].plane.table_repairs["policy"]

    return _in_loop(check())


def dns_start(netns):
    """Serve DNS in a container, with a redirect that the newest data plane keeps."""
    from agent.dns.names import NameTable
    from agent.dns.service import DnsService

    async def start():
        dns, plane = DnsService(NameTable(), rng=random.Random(1)), planes[-1]
        dns.dataplane = plane.plane
        task = asyncio.ensure_future(dns.run())
        plane.task.add_done_callback(lambda _: task.cancel())
        await dns.ready.wait()
        await dns.serve("box", netns, networks=())

    _in_loop(start())


def assume_esp():
    """Accept encrypted networks in a kernel without ESP, as long as there are no keys."""
    from agent.dataplane.drivers import ipsec

    ipsec.check_support = lambda _: None


@functools.cache
def _nftables(netns):
    with in_netns(netns):
        return Nftables()


def nft(netns, command):
    """Run a command as another program would; return what it prints, with handles."""
    return _nftables(netns).text(command)
