"""Takes Docker out of swarm mode while its tasks keep running.

Our agent then adopts the containers, which it finds by their labels.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from swarm.contract import REPLACE_SUFFIX
from swarm.docker.client import EngineError
from swarm.docker.containers import ListedContainer, endpoints_of
from swarm.errors import DeadlineError, HostError
from swarmctl.migrate import last_reload, leftovers, network_ids, stopped
from swarmctl.migrate.dockerd import Config, Dockerd
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Plan, Record
from swarmctl.migrate.starts import Start

POLL_SECONDS: Final = 0.02
"""Polling interval while Docker restarts. It is short because containers are offline then."""

SETTLE_SECONDS: Final = 3.0
"""How long a gateway endpoint must stay unowned before it is considered leaked.

The endpoint of a starting or stopping container is also briefly unowned.
"""


def kill_engine(host: Host, record: Record, plan: Plan, config: Config) -> Start | None:
    """Kill Docker and restart it outside swarm mode, unless that has already happened.

    Docker's swarm files do not change after this.
    """
    # The order matters: Docker refuses to start with both live-restore and a swarm.
    if host.move_files_aside(record):
        config.set_live_restore(value=True)
        return _restart_engine(host, plan)
    return None


def release_containers(host: Host, plan: Plan, start: Start | None) -> None:
    """Wait for Docker, then disconnect containers from the remains of its overlay networks."""
    docker = host.docker
    if start is not None:
        _await_engine(host, start)
    dockerd = Dockerd(docker)
    networks = docker.call("GET", "/networks")
    local_names = {network["Name"] for network in networks if network["Scope"] == "local"}
    running: list[ListedContainer] = docker.call("GET", "/containers/json")
    with ThreadPoolExecutor(8) as pool:
        futures = [pool.submit(leftovers.remove, dockerd)]
        for container in running:
            connected = endpoints_of(container)
            stale = connected.keys() - local_names
            futures += [pool.submit(docker.disconnect, container["Id"], name) for name in stale]
        for future in futures:
            future.result()
    # Rename last: Docker cannot rename a container that is connected to a missing network.
    names = {container["Id"]: container["Names"] for container in running}
    for task in plan.before.tasks:
        if task.has_socket and f"/{task.name}" in names.get(task.id, ()):
            query = {"name": task.name + REPLACE_SUFFIX}
            docker.call("POST", f"/containers/{task.id}/rename", query=query)


def free_leaked_ports(host: Host, plan: Plan, config: Config) -> None:
    """Restart Docker again to free host ports leaked by containers that exited while offline.

    Docker then keeps the container's gateway endpoint, and nothing else frees its ports.
    """
    publishers = {container.id for container in plan.before.containers if container.ports}

    def unconnected() -> str:
        names = [
            container["Names"][0].lstrip("/")
            for container in host.docker.call("GET", "/containers/json")
            if container["Id"] in publishers and not endpoints_of(container)
        ]
        return f"{', '.join(sorted(names))} to be connected" if names else ""

    with contextlib.suppress(DeadlineError):  # the final verification reports this
        host.wait(unconnected)
    leaked = _unowned_gateways(host) if publishers else set()
    if leaked:
        time.sleep(SETTLE_SECONDS)
        leaked &= _unowned_gateways(host)
    if not leaked:
        return
    host.progress.step("Restarting Docker, which has kept the ports of a stopped container")
    for name in leaked:  # otherwise the new engine would bind their ports again
        host.docker.disconnect(name, "docker_gwbridge")
    config.set_live_restore(value=True)
    _await_engine(host, _restart_engine(host, plan))


def _unowned_gateways(host: Host) -> set[str]:
    with contextlib.suppress(EngineError):  # there is no such network
        endpoints = host.docker.call("GET", "/networks/docker_gwbridge")["Containers"]
        return {
            endpoint["Name"] for owner, endpoint in endpoints.items() if owner.startswith("ep-")
        }
    return set()


def _restart_engine(host: Host, plan: Plan) -> Start:
    stopped.suspend_policies(host.docker, plan.restart_policies)
    write_modes = partial(network_ids.write_modes, host.journal.root, plan.network_modes)
    write_modes()  # in case this command is interrupted; a running dockerd may overwrite them
    return Dockerd(host.docker).restart(partial(host.wait, pause=POLL_SECONDS), write_modes)


def _await_engine(host: Host, start: Start) -> None:
    def pending() -> str:
        if start.is_ready(host.docker):
            return ""
        if start.has_failed():
            raise HostError(start.explain())
        return "Docker to start"

    try:
        host.wait(pending, pause=POLL_SECONDS)
    except DeadlineError as error:
        raise HostError(f"{error}. {start.explain()}") from error


def restore_config(host: Host, config: Config) -> None:
    """Put Docker's configuration file back, and turn live-restore off as soon as that is safe."""

    def is_on() -> str:
        return "Docker to reload" if host.docker.call("GET", "/info")["LiveRestoreEnabled"] else ""

    config.set_live_restore(value=False)  # a reload ignores settings that have been removed
    if is_on() and not (dockerd := Dockerd(host.docker)).lost_on_reload():
        dockerd.reload()
        host.wait(is_on)
    config.put_back()
    if is_on():
        try:
            last_reload.schedule(host.docker, Dockerd(host.docker), config)
        except HostError as error:
            host.progress.warn(
                f"the next stop of Docker will leave its containers running ({error}): before"
                " this host shuts down, drain it, and stop its other containers"
            )
