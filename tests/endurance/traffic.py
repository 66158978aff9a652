"""Checks names, virtual addresses, published ports and policies with traffic from every host."""

from __future__ import annotations

import errno
import itertools
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

import dns.exception
import dns.message
import dns.query

from endurance.snapshot import Container, Snapshot
from endurance.testbed import HOSTS, Testbed
from endurance.workload import PORT, PUBLISHED, SUBNETS, TRANSIENT_NAMES
from swarmctl.lab.hosts import run_in_netns

REFUSED = "ConnectionRefusedError"
TIMEOUT = 5
MAX_DIALS = 100
"""Connections within which a balancer has chosen every backend."""


def dial(address: str, port: int = PORT) -> tuple[socket.socket, str]:
    """Connect from this thread's namespace; return the socket and the server's host name."""
    connection = socket.create_connection((address, port), timeout=TIMEOUT)
    try:
        with connection.makefile() as lines:
            if name := lines.readline().strip():
                return connection, name
        raise ConnectionAbortedError
    except OSError:
        connection.close()
        raise


def dial_error(netns: Path, address: str, port: int) -> str:
    """Connect from a namespace, and return the error or ""."""

    def attempt() -> str:
        try:
            dial(address, port)[0].close()
        except OSError as error:
            return f"{address}:{port} fails with {error!r}"
        return ""

    return run_in_netns(netns, attempt)


def netns_of(container: Container) -> Path:
    return container.process / "ns/net"


def overlay_networks(bed: Testbed, now: Snapshot) -> Iterator[str]:
    """Check that one container per host and network reaches exactly what the policy allows."""
    clients: dict[tuple[str, str], Container] = {}
    for container in sorted(now.running_containers(), key=lambda each: bool(each.task)):
        for network in container.addresses.keys() & (now.networks.keys() - {"ingress"}):
            clients.setdefault((container.host, network), container)
    for (_, network), client in sorted(clients.items()):
        # The networks of the application have no echo servers.
        for check in (_names, _servers) if network in SUBNETS else (_names,):
            for problem in _inside(netns_of(client), check, now, network, client):
                yield f"for {client}, {problem}"


def published_ports(bed: Testbed, now: Snapshot) -> Iterator[str]:
    state = bed.lab.state
    for host in now.hosts if now.outage and now.outage.whole else HOSTS:
        for service, port in PUBLISHED.items():
            target = f"port {port} of {host}", state.hosts[host].address, port
            yield from _inside(state.underlay_netns, _answers, *target, now.backends(service))


def unreachable(bed: Testbed, now: Snapshot, services: Iterable[str]) -> dict[str, str]:
    """Return an error for each of these services that runs, but is dead at one of its addresses."""
    found = {}
    for service in filter(now.backends, services):
        for address, port, clients in _entrances(bed, now, service):
            errors = (dial_error(netns, address, port) for netns in clients)
            if clients and (error := next(errors)) and all(errors):
                found[service] = error
                break
    return found


def _entrances(bed: Testbed, now: Snapshot, service: str) -> Iterator[tuple[str, int, list[Path]]]:
    """Yield the addresses and ports of an echo service, with the namespaces of their clients."""
    state = bed.lab.state
    for host in now.hosts if service in PUBLISHED else ():
        yield state.hosts[host].address, PUBLISHED[service], [state.underlay_netns]
    for network in SUBNETS.keys() & now.virtual_addresses(service).keys():
        clients = [
            each
            for each in now.running_containers()
            if network in each.addresses and _is_allowed(now, network, each, service)
        ]
        yield now.virtual_addresses(service)[network], PORT, list(map(netns_of, clients))
        for server in (each for each in now.backends(service) if network in each.addresses):
            remote = [netns_of(each) for each in clients if each.host != server.host]
            yield server.addresses[network], PORT, remote


def _is_allowed(now: Snapshot, network: str, client: Container, service: str) -> bool:
    enforces = now.networks[network]["Labels"].get("overswarm.policy") == "enforce"
    labels = now.services[service]["Spec"]["Labels"] if service in now.services else {}
    return not enforces or f"container:{client.name}" in labels.get("overswarm.allow", "")


def _names(now: Snapshot, network: str, client: Container) -> Iterator[str]:
    wanted: dict[str, set[str]] = {
        name: set() for name in TRANSIENT_NAMES if name not in now.services
    }
    for service in now.services:
        if address := now.virtual_addresses(service).get(network):
            wanted[f"{service}.{network}"] = {address}
            tasks = {task.addresses[network] for task in now.running(service)}
            # With its network, an unknown name may be forwarded to the host's name servers.
            wanted[f"tasks.{service}.{network}" if tasks else f"tasks.{service}"] = tasks
    for container in now.running_containers():
        if network in container.addresses:
            wanted[f"{container.name}.{network}"] = {container.addresses[network]}
    for name, addresses in wanted.items():
        if (found := _resolve(name)) != addresses:
            yield f"{name} resolves to {sorted(found)} instead of {sorted(addresses)}"


def _servers(now: Snapshot, network: str, client: Container) -> Iterator[str]:
    allowed = partial(_is_allowed, now, network, client)
    services = {task.id: task.service for task in now.tasks}
    for server in now.running_containers():
        if network in server.addresses and server != client:
            wanted = [server] if allowed(services.get(server.task, "")) else []
            yield from _answers(f"{server} in {network}", server.addresses[network], PORT, wanted)
    for service in now.services:
        if address := now.virtual_addresses(service).get(network):
            backends = now.backends(service)
            target = f"the service {service} in {network}", address, PORT
            yield from _answers(*target, backends if allowed(service) else [], vacant=not backends)


def _answers(
    target: str, address: str, port: int, servers: list[Container], *, vacant: bool = False
) -> Iterator[str]:
    """Check that exactly these servers answer at an address.

    Without servers, connections are refused.

    A ``vacant`` virtual address has no backend. It may also be unreachable, because it refuses only
    for a minute after the last one.
    """
    wanted = {each.hostname for each in servers} or {REFUSED}
    seen: set[str] = set()
    for count in range(1, MAX_DIALS + 1):
        try:
            connection, name = dial(address, port)
            connection.close()
        except OSError as error:
            name = REFUSED if vacant and error.errno == errno.EHOSTUNREACH else type(error).__name__
        seen.add(name)
        # A few more than necessary, to find a backend that should be gone.
        if seen - wanted or (seen == wanted and count >= 3 * len(wanted)):
            break
    if seen != wanted:
        yield f"{target} ({address}) answers with {sorted(seen)} instead of {sorted(wanted)}"


def _resolve(name: str) -> set[str]:
    try:
        reply = dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.11", timeout=TIMEOUT)
    except (dns.exception.Timeout, OSError) as error:
        return {type(error).__name__}
    return {record.address for records in reply.answer for record in records}


def _inside(netns: Path, check: Callable[..., Iterable[str]], *arguments: object) -> list[str]:
    """Run a check in a network namespace, and stop at the first problem to avoid timeouts."""
    return run_in_netns(netns, lambda: list(itertools.islice(check(*arguments), 1)))


CHECKS = (overlay_networks, published_ports)
