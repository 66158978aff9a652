"""Finds the settings and clients of dockerd that a migration cannot carry over.

``docs/internals/migration.md`` also lists those that need no warning.
"""

from __future__ import annotations

import contextlib
import grp
import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from swarm.contract import DOCKER_SOCKET, RUN_DIR, TASK_LABEL
from swarm.docker.process import setting
from swarm.errors import HostError
from swarm.reports.migration import Code, Loss
from swarmctl.migrate import network_defaults, plain_docker, tls_port
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.findings import Finding, Subject
from swarmctl.migrate.journal import Plan
from swarmctl.migrate.plan import migrate_command

_OUR_SOCKET: Final = f"{RUN_DIR}/{DOCKER_SOCKET}"
_OUR_GROUPS: Final = ("root", "docker", "swarm")
_ENGINE_ONLY: Final = {
    "metrics-addr": "scrape the metrics of Overswarm's daemon too",
    "network-control-plane-mtu": "run 'swarm doctor' afterwards, which tests the paths",
}
"""The settings that no longer affect the swarm, each with its advice."""


def findings(docker: Docker, plan: Plan) -> Iterator[Finding]:
    """Yield what will work differently because of the way this host's engine is set up."""
    info = docker.call("GET", "/info")
    node = Subject.of_engine(info)
    yield from _blind_containers(docker, plan)
    if problem := extra_access(docker.path):
        advice = "add those users to the group docker, and such containers with --group-add"
        yield node.warning(Code.API_ACCESS, problem, advice)
    if plan.untried:
        problem = f"it is unknown whether Docker starts with its new settings, as {plan.untried}"
        advice = "revert the changes, or migrate with --drain, which does not restart Docker"
        yield node.warning(Code.ENGINE_SETTING, problem, advice)
    yield from judge_plugins(info)
    try:
        dockerd = Dockerd(docker)
        yield from judge_settings(info, dockerd.proc)
        yield from network_defaults.judge_configured(node, dockerd.proc, plan.networks.defaults)
        for address in dockerd.listeners():
            if address.startswith("/") and not docker.is_own_socket(address):
                problem = f"Docker's API on {address} will serve the engine, but not the swarm"
                advice = f"let the swarm's clients use {_OUR_SOCKET}"
                yield node.warning(Code.API_ACCESS, problem, advice)
        command = migrate_command(plan.networks, plan.accepted_losses, drain=plan.drains)
        yield from tls_port.findings(info, dockerd, command, restarts_engine=plan.adopts)
        for path in dockerd.edited_files() if plan.adopts else ():
            problem = f"{path} has changed since Docker started, and the migration applies it"
            advice = "check that its current content is meant to take effect"
            yield node.warning(Code.ENGINE_SETTING, problem, advice)
    except (HostError, OSError) as error:
        problem = f"Docker's settings were not checked: {error}"
        advice = f"if Docker listens on a TCP port, {tls_port.REMOTE_ADVICE}"
        yield node.warning(Code.ENGINE_SETTING, problem, advice)


def judge_plugins(info: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield a finding if Docker has authorization plugins."""
    node = Subject.of_engine(info)
    if plugins := ", ".join(info["Plugins"].get("Authorization") or ()):
        problem = f"requests about the swarm will bypass Docker's authorization plugins ({plugins})"
        advice = (
            "remove the restricted users from the group docker, and give them certificates for"
            " api-addr from 'swarm client-cert create --docker read-only NAME'"
        )
        yield node.warning(Code.API_ACCESS, problem, advice, Loss.AUTHORIZATION)


def judge_settings(info: Mapping[str, Any], proc: Path) -> Iterator[Finding]:
    """Yield a finding for each setting of dockerd that stops applying to the swarm."""
    node = Subject.of_engine(info)
    for key, advice in _ENGINE_ONLY.items():
        if setting(proc, key):
            problem = f"Docker's setting {key} will no longer cover the swarm"
            yield node.warning(Code.ENGINE_SETTING, problem, advice)


def extra_access(socket_path: Path) -> str:
    """Say who can use the engine's socket but not ours, or return "" if nobody can."""
    status = socket_path.stat()
    group = str(status.st_gid)
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    if status.st_mode & stat.S_IWOTH:
        users = "all users"
    elif "system.posix_acl_access" in os.listxattr(socket_path):
        users = "the users in its ACL"
    elif status.st_mode & stat.S_IWGRP and group not in _OUR_GROUPS:
        users = f"the group {group}"
    elif status.st_uid:
        users = f"the user {status.st_uid}"
    else:
        return ""
    return f"{socket_path} admits {users}, but the swarm's socket only the groups docker and swarm"


def _blind_containers(docker: Docker, plan: Plan) -> Iterator[Finding]:
    """Warn of standalone containers whose socket leads to the engine even after a restart."""
    for container in docker.containers(stopped=True):
        if TASK_LABEL in (container["Config"]["Labels"] or {}):
            continue
        for path in filter(
            docker.is_own_socket, (mount["Source"] for mount in container["Mounts"])
        ):
            if not plain_docker.will_serve_swarm(path, redirects=plan.redirects_socket):
                problem = f"it mounts {path}, which will serve the engine, but not the swarm"
                advice = f"if it needs the swarm, create it again with {_OUR_SOCKET} in that place"
                yield Subject.of_container(container).warning(Code.API_ACCESS, problem, advice)
