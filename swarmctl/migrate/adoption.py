"""Takes Docker out of swarm mode while its tasks keep running. Our agent then finds them by their labels."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Final

from swarm.contract import REPLACE_SUFFIX
from swarm.docker.client import EngineError
from swarmctl.migrate import leftovers
from swarmctl.migrate.dockerd import Config, Dockerd
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Plan, Record

POLL_SECONDS: Final = 0.02
"""The containers are off their networks meanwhile."""


def kill_engine(host: Host, record: Record, config: Config) -> None:
    """End Docker's swarm mode, unless that is done. Its files do not change after this."""
    # In this order, because Docker does not start with both live-restore and a swarm.
    if host.move_files_aside(record):
        dockerd = Dockerd(host.docker)
        config.set_live_restore(value=True)
        dockerd.restart(lambda pending: host.wait(pending, pause=POLL_SECONDS))


def release_containers(host: Host, plan: Plan) -> None:
    """Wait for Docker, and free the tasks' containers from what is left of its overlay networks."""
    docker = host.docker

    def starting() -> str:
        return "" if docker.answers() else "Docker to start"

    host.wait(starting, pause=POLL_SECONDS)
    dockerd = Dockerd(docker)
    known = {each["Name"] for each in docker.call("GET", "/networks") if each["Scope"] == "local"}
    running = docker.call("GET", "/containers/json")
    with ThreadPoolExecutor(8) as pool:
        work = [pool.submit(leftovers.remove, dockerd)]
        work += [
            pool.submit(docker.disconnect, each["Id"], network)
            for each in running
            for network in (each["NetworkSettings"]["Networks"] or {}).keys() - known
        ]
        for each in work:
            each.result()
    # Docker cannot rename a container that is on a network which it does not know.
    names = {each["Id"]: each["Names"] for each in running}
    for task in plan.before.tasks:
        if task.has_socket and f"/{task.name}" in names.get(task.id, ()):
            query = {"name": task.name + REPLACE_SUFFIX}
            docker.call("POST", f"/containers/{task.id}/rename", query=query)


def restore_config(host: Host, config: Config) -> None:
    """Turn live-restore off in the running engine, and put its configuration file back."""

    def is_on() -> str:
        return "Docker to reload" if host.docker.call("GET", "/info")["LiveRestoreEnabled"] else ""

    config.set_live_restore(value=False)  # a reload ignores settings that have been removed
    if is_on():
        Dockerd(host.docker).reload()
        host.wait(is_on)
    config.put_back()


def restart_socket_holders(host: Host, plan: Plan) -> None:
    """Restart the standalone containers that still have the socket of the earlier engine."""
    for each in plan.before.containers:
        if each.has_socket and not each.task_id:
            try:
                state = host.docker.call("GET", f"/containers/{each.id}/json")["State"]
                if state["Running"] and state["StartedAt"] == each.started_at:
                    host.progress.detail(f"restarting {each.name}")
                    host.docker.call("POST", f"/containers/{each.id}/restart")
            except EngineError as error:
                host.progress.warn(f"cannot restart {each.name}: {error}")
