"""Checks that the store and the hosts return to their initial state once everything is removed."""

from __future__ import annotations

import ctypes
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from support.application.stack import MESH_PORT

from agent.fastpath import libbpf, tc, underlay
from agent.linux.rtnetlink import RouteSocket
from endurance.snapshot import Snapshot
from endurance.testbed import HOSTS, MANAGERS, Testbed
from endurance.workload import ETCD_PORT, PUBLISHED
from swarm.api.overswarm.v1 import local_pb2
from swarm.util.files import memory_dir
from swarmctl.lab.hosts import run_in_netns

_KERNEL = {
    "link": "ip -o link | cut -d ' ' -f 2 | cut -d @ -f 1",
    "address": "ip -o address show scope global | awk '{print $2, $4}'",
    "route": "ip -4 route show table all",
    "rule": "ip rule",
    "neighbour": "ip neighbour show nud permanent",
    "tunnel": "bridge fdb | grep ' dst '",
    # The elements of the timeouts table expire by themselves, like conntrack entries.
    "nftables": "nft --stateless list ruleset | sed '/^table inet overswarm-timeouts/,/^}/d'"
    " | tr , '\\n'",
}
_PORTS = (*PUBLISHED.values(), MESH_PORT, ETCD_PORT)
_OF_WORKLOAD = re.compile(rf"\b(10(\.\d+){{3}}|{'|'.join(map(str, _PORTS))})\b")
"""Matches overlay addresses and published ports. Empty tables and chains may remain after use."""

_KEPT = re.compile(
    r"""
    gwbridge | ^state/flows\.json$ | ^run/(engineapi\.pid|service-names)$  # created on first use
    | ^run/(keeper\.json|stopped-tasks)$  # rewritten as tasks come and go
    | ^run/api-1\.sock$  # exists while the API process runs
    | ^run/(exec-streams/|engineapi\.\d+\.pid$)  # a killed API process leaves them until the next boot
    | ^state/network-keys\.json$ | ^run/manager/raft\.sock$  # of a former manager; the next one replaces them
    | ^the\ link\ 'veth[0-9a-f]{7}'  # Docker's own, which it forgets when it is killed
    """,  # noqa: E501
    re.VERBOSE,
)
"""What may stay."""


class Baseline:
    """What the hosts of an empty cluster have."""

    def __init__(self, bed: Testbed) -> None:
        self._objects = {host: _objects(bed, host) for host in HOSTS}
        # Roles change, and decide which files a host has.
        self._files = {
            is_manager: set().union(
                *(_files(bed, host) for host in HOSTS if (host in MANAGERS) == is_manager)
            )
            for is_manager in (True, False)
        }

    def hosts(self, bed: Testbed, now: Snapshot) -> Iterator[str]:
        for host in HOSTS:
            before, after = self._objects[host], _objects(bed, host)
            yield from (f"{host} still has {each}" for each in after - before)
            yield from (f"{host} has lost {each}" for each in before - after)
            for path in sorted(_files(bed, host) - self._files[host in now.managers]):
                yield f"{host} still has the file {path}"


def store(bed: Testbed, now: Snapshot) -> Iterator[str]:
    for name in sorted(
        (now.services | now.secrets | now.configs | now.networks).keys() - {"ingress"}
    ):
        yield f"{name} was removed, but is still listed"
    # Docker's API hides the attachments of containers and nodes.
    with bed.lab.client(now.manager) as client:
        tasks, nodes = client.tasks(), client.nodes()
    for task in tasks:
        addresses = [each.addresses for each in task.networks]
        yield f"the store still has the task {task.id}, {task.status.state.name} with {addresses}"
    for node in nodes:
        for attachment in node.attachments:
            if attachment.network.id != now.networks["ingress"]["Id"]:
                yield f"{node.description.hostname} still has {attachment.addresses} in the store"


def _objects(bed: Testbed, host: str) -> Counter[str]:
    """Return what a host has in the kernel, the engine and the agent."""
    state = bed.lab.state
    found = [
        f"{each} in the namespace {netns.name}"
        for netns in (state.netns(host), *state.run_dir(host).glob("netns/*"))
        for each in _kernel(netns)
    ]
    found += [f"the fast path's VNI {vni}" for vni in run_in_netns(state.netns(host), _fast_vnis)]
    found += [f"the engine's network {each['Name']}" for each in bed.ask_engine(host, "/networks")]
    containers = bed.ask_engine(host, "/containers/json?all=1")
    found += [f"the container {each['Names']}" for each in containers]
    with bed.lab.client(host) as client:
        endpoints = client.local.ListEndpoints(local_pb2.ListEndpointsRequest())
    found += [f"the endpoint {list(each.addresses)}" for each in endpoints.local]
    found += [f"the remote endpoint {each.address}" for each in endpoints.remote]
    return Counter(each for each in found if not _KEPT.search(each))


def _kernel(netns: Path) -> Iterator[str]:
    script = "; ".join(f"{command} | sed 's/^/{kind} /'" for kind, command in _KERNEL.items())
    result = subprocess.run(
        ["nsenter", f"--net={netns}", "sh", "-c", script],
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode or not result.stdout:
        raise OSError(f"cannot list the contents of {netns}: {result.stderr}")
    for line in result.stdout.splitlines():
        # The first and the last element of a set share their line with its braces.
        words = re.sub(r"elements = |[{}]|expires \w+", "", line).split()
        if words[0] != "nftables" or _OF_WORKLOAD.search(line):
            yield f"the {words[0]} '{' '.join(words[1:])}'"


def _fast_vnis() -> list[int]:
    """Return the VNIs that have a router in the BPF map of this thread's network namespace."""
    with closing(RouteSocket()) as netlink:
        index = netlink.index("eth0")
        program = tc.program_id(netlink, tc.egress(index))
    program = program or underlay.tcx_id(index, underlay.EGRESS)
    with libbpf.maps_of(program) as maps:
        found, key = [], ctypes.create_string_buffer(4)
        while maps and not libbpf._load().bpf_map_get_next_key(
            maps["routers"], key.raw if found else None, key
        ):
            found.append(int.from_bytes(key.raw, sys.byteorder))
        return found


def _files(bed: Testbed, host: str) -> set[str]:
    state = bed.lab.state
    run_dir = state.run_dir(host)
    roots = {"run": run_dir, "state": state.state_dir(host), "memory": memory_dir(run_dir)}
    # A process keeps a numbered socket for each manager that it has called. Those count as its
    # descriptors.
    sockets = run_in_netns(state.netns(host), Path("/proc/thread-self/net/unix").read_bytes)
    in_use = sockets.decode(errors="replace").split()  # Abstract addresses can be binary.
    found = {
        f"{name}/{path.relative_to(root)}"
        for name, root in roots.items()
        for path in root.rglob("*")
        if not path.is_dir() and not (path.parent.name == "dial" and str(path) in in_use)
    }
    return {each for each in found if not _KEPT.search(each)}
