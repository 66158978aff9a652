"""Removes what a test has left in a swarm with engines, so that the next test can use it."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from functools import partial

from docker import APIClient
from docker.errors import APIError

from support.docker.docker_clients import DockerLab
from support.waiting import eventually
from swarm.api.overswarm.v1.projects_pb2 import ForgetHomesRequest
from swarm.contract import DOCKER_SOCKET

BUILT_IN_NETWORKS = {"bridge", "host", "none", "ingress", "docker_gwbridge"}


def reset(hosts: DockerLab, manager: str = "m1") -> None:
    """Remove all services, containers, networks, volumes, secrets, configs and homes."""
    with ExitStack() as stack:
        clients = {}
        for host in hosts.engines:
            socket = hosts.lab.state.run_dir(host) / DOCKER_SOCKET
            clients[host] = stack.enter_context(closing(APIClient(f"unix://{socket}")))

        def remove_leftovers():
            found = dict(_of_swarm(clients[manager]))
            for host, client in clients.items():
                found |= {f"{name} on {host}": remove for name, remove in _of_host(client)}
            for remove in found.values():
                with suppress(APIError):  # it is still in use, or has gone by itself
                    remove()
            return list(found)

        eventually(remove_leftovers, [])
    with hosts.lab.client(manager) as client:
        with_homes = {home.service for home in client.cluster().slot_homes}
        client.projects.ForgetHomes(ForgetHomesRequest(services=with_homes))


def _of_swarm(client):
    for kind in ("service", "secret", "config"):
        for each in getattr(client, f"{kind}s")():
            remove = getattr(client, f"remove_{kind}")
            yield f"{kind} {each['Spec']['Name']}", partial(remove, each["ID"])


def _of_host(client):
    for each in client.containers(all=True):
        yield f"container {each['Names']}", partial(client.remove_container, each["Id"], force=True)
    for each in client.networks():
        if each["Name"] not in BUILT_IN_NETWORKS:
            yield f"network {each['Name']}", partial(client.remove_network, each["Id"])
    for each in client.volumes()["Volumes"] or ():
        yield f"volume {each['Name']}", partial(client.remove_volume, each["Name"])
