"""Standalone containers on overlay networks, which keep running while their host is migrated."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from swarm.errors import DeadlineError
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Record

_TASK_LABEL: Final = "com.docker.swarm.task.id"
CONNECT_TIMEOUT: Final = 20.0
"""Seconds for our agent to make a network known to the engine."""


def disconnect(host: Host, record: Record) -> None:
    """Record the containers' connections, and then end them, so that the managers free their addresses."""
    docker = host.docker
    overlays = {
        each["Name"] for each in docker.call("GET", "/networks") if each["Driver"] == "overlay"
    }
    found = []
    for listed in docker.call("GET", "/containers/json"):
        names = overlays & (listed["NetworkSettings"]["Networks"] or {}).keys()
        if not names or _TASK_LABEL in (listed["Labels"] or {}):
            continue
        container = docker.call("GET", f"/containers/{listed['Id']}/json")
        for name in sorted(names):
            endpoint = container["NetworkSettings"]["Networks"][name]
            found.append(
                {
                    "Network": name,
                    "Container": container["Name"].lstrip("/"),
                    "EndpointConfig": {key: endpoint.get(key) for key in ("IPAMConfig", "Aliases")},
                }
            )
    record.attached += [each for each in found if each not in record.attached]
    host.journal.save(record)
    for each in found:
        host.progress.detail(f"disconnecting {each['Container']} from {each['Network']}")
        body = {"Container": each["Container"]}
        docker.call("POST", f"/networks/{each['Network']}/disconnect", body)


def reconnect(host: Host, record: Record) -> None:
    """Connect the recorded containers again, with their aliases and static addresses."""
    for each in list(record.attached):
        container, network = each["Container"], each["Network"]
        host.progress.detail(f"connecting {container} to {network}")
        try:
            host.wait(partial(_connect, host, each), timeout=min(CONNECT_TIMEOUT, host.timeout))
        except DeadlineError as error:
            host.progress.warn(
                f"{container} is not connected to {network}: {error};"
                f" run 'docker network connect {network} {container}'"
            )
        record.attached.remove(each)
        host.journal.save(record)


def _connect(host: Host, connection: dict[str, Any]) -> str:
    network, name = connection["Network"], connection["Container"]
    container = host.docker.call("GET", f"/containers/{name}/json")
    if not container["NetworkSettings"]["Networks"].get(network, {}).get("EndpointID"):
        body = {"Container": name, "EndpointConfig": connection["EndpointConfig"]}
        host.docker.call("POST", f"/networks/{network}/connect", body)
    return ""
