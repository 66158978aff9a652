"""Detects whether NAT prevents other nodes from reaching this one.

There is NAT if the node advertises an address that its host does not have, or if a manager sees its
connections come from such an address. That alone is not a problem: the NAT may be 1:1, or the nodes
may reach each other through a VPN. So a manager is asked to connect to the gossip port at the
advertised address.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Callable, Sequence
from typing import Final

import grpc.aio
import structlog

from agent.member.address import Addresses, host_addresses, interface_of
from agent.member.state import StateDirectory
from agent.watched import wait_for
from swarm.api.overswarm.v1 import reachability_pb2, reachability_pb2_grpc
from swarm.contract import GOSSIP_PORT
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.net.dialer import TlsDialer
from swarm.reports.problems import status_message

CALL_SECONDS: Final = 6.0
REPEAT_SECONDS: Final = 10.0
"""Time between two checks while this node cannot be reached."""

log = structlog.get_logger(component="nat")


def explain(addresses: Addresses, source: str) -> str:
    """Return a message that explains why managers cannot reach this node, and how to fix it.

    ``source`` is the address from which managers see the node's connections arrive.
    """
    advertise = addresses.advertise
    if source == advertise:
        return status_message(
            "this node is behind NAT, and managers cannot connect to its public address "
            f"{advertise}",
            f"forward or open port {GOSSIP_PORT} (TCP and UDP) and the data path "
            "port (UDP), or connect the nodes through a VPN",
        )
    if source == addresses.local_advertise:
        return status_message(
            f"this node advertises {advertise}, "
            "which is neither its own address nor forwarded to it by NAT",
            f"run 'swarm node set-address --advertise-addr {source}' on this node",
        )
    return status_message(
        f"this node is behind NAT: its connections come from {source}, "
        f"and managers cannot connect to {advertise}",
        f"If the NAT is 1:1, run 'swarm node set-address --advertise-addr {source}' on this node; "
        "otherwise connect the nodes through a VPN",
        separator=". ",
    )


class NatCheck:
    """Checks whether managers can reach this node through NAT.

    The check runs after each new session, and repeats for as long as it fails.

    Args:
        addresses: this node's addresses.
        state_dir: keeps the result, so that a restart does not make the node look healthy.
        dialer: connects to managers.
        managers: returns the other managers as ``host:port``.
        changed: is called when ``problem`` has changed.
    """

    def __init__(
        self,
        addresses: Addresses,
        state_dir: StateDirectory,
        dialer: TlsDialer,
        managers: Callable[[], Sequence[str]],
        changed: Callable[[], None],
    ) -> None:
        self._addresses = addresses
        self._state_dir = state_dir
        self._dialer = dialer
        self._managers = managers
        self._changed = changed
        self._due = asyncio.Event()

    @property
    def problem(self) -> str:
        """What is wrong and what to do; empty if nothing is known to be wrong."""
        return self._state_dir.nat_problem

    def session_opened(self, source: str) -> None:
        """Schedule a check if a new session suggests NAT.

        ``source`` is this node's address as the manager saw it.
        """
        if self.problem or self._addresses.advertise_nat or source != self._addresses.advertise:
            self._due.set()

    async def run(self) -> None:
        """Run NAT probes as they become due, until cancelled. Gossip must be listening."""
        while True:
            await wait_for(self._due, REPEAT_SECONDS if self.problem else None)
            self._due.clear()
            await self._check()

    async def check_before_gossip(self, host: str) -> None:
        """Check that a new node is reachable, before it gets any task.

        Gossip is not running yet, so this temporarily listens on its port at ``host``.

        Raises:
            InvalidArgumentError: there is no NAT, so the advertise address is most likely mistyped.
        """
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # If the port is in use, gossip reports that when it starts.
        with contextlib.suppress(OSError), socket.create_server((host, GOSSIP_PORT), family=family):
            await self._check()
        addresses = self._addresses
        if addresses.advertise_nat and self.problem == explain(addresses, addresses.advertise_nat):
            raise InvalidArgumentError(
                f"the advertise address {addresses.advertise} is not an address of this host, "
                f"and the manager cannot connect to port {GOSSIP_PORT} there: "
                "correct it, or check the NAT and the firewall"
            )

    async def _check(self) -> None:
        """Request a NAT probe from each manager in turn, until one responds.

        Docker's managers do not support the request.
        """
        managers = self._managers()
        if not managers:  # this node is the only one
            self._set_problem("")
        for manager in managers:
            try:
                self._set_problem(await self._ask(manager))
            except (grpc.aio.AioRpcError, SwarmError, ValueError) as error:
                log.debug("nat.unchecked", manager=manager, reason=str(error))
            else:
                return

    async def _ask(self, manager: str) -> str:
        async with self._dialer.channel(manager) as channel:
            stub = reachability_pb2_grpc.ReachabilityStub(channel)
            answer = await stub.Probe(reachability_pb2.ProbeRequest(), timeout=CALL_SECONDS)
            source = ipaddress.ip_address(answer.source)
            if not self._addresses.advertise_nat:
                if str(source) == self._addresses.advertise:
                    return ""
                own_addresses = await asyncio.to_thread(host_addresses)
                if interface_of(source, own_addresses):
                    return ""
            request = reachability_pb2.ProbeRequest(address=self._addresses.advertise)
            answer = await stub.Probe(request, timeout=CALL_SECONDS)
        return explain(self._addresses, str(source)) if answer.error else ""

    def _set_problem(self, problem: str) -> None:
        if problem == self.problem:
            # An equal message that was read from disk has no separate remedy.
            self._state_dir.nat_problem = problem
        else:
            self._state_dir.learn_nat_problem(problem)
            self._changed()
