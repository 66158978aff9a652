"""Resolves a service's names to the task itself, inside the containers of a Compose project.

Servers can then listen on their own name, and health checks work before DNS lists the task.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from agent.dns.names import TASKS_PREFIX
from agent.dns.records import slot_names
from agent.networks.allocation import allocated_addresses
from agent.tasks.endpoints import overlays
from agent.tasks.names import container_name
from swarm.model import NetworkAttachment, Task
from swarm.settings import addressing
from swarm.settings.compose import container_names, is_host_name


def own_hosts(
    task: Task,
    command: Sequence[str],
    taken: Sequence[str],
    hostname: str = "",
    settings: Sequence[str] = (),
) -> tuple[str, ...]:
    """Return lines for ``/etc/hosts`` that lead a task's names in DNS to the task itself.

    Tasks may look for each other by the names that list them all, so of those, only the ones in the
    check's ``command`` are redirected. Names in the lines ``taken`` are left alone.
    ``command`` is empty without a health check. ``settings`` has the arguments and variables.
    """
    listed = {name for line in taken for name in line.split()}
    lines = []
    for assigned in overlays(task):
        if assigned.network.spec.ingress:
            continue
        if command:
            names = _names_on(assigned, task, " ".join(command).lower(), hostname)
        else:
            names = _listening_names(assigned, task, " ".join(settings).lower(), hostname)
        names = [name for name in dict.fromkeys(names) if is_host_name(name) and name not in listed]
        for address in allocated_addresses(assigned) if names else ():
            lines.append(" ".join((address.partition("/")[0], *names)))
    return tuple(lines)


def _listening_names(
    assigned: NetworkAttachment, task: Task, settings: str, hostname: str
) -> list[str]:
    """Return the names to redirect on one network for a task without a health check.

    The first of them answers reverse lookups of the task's own address. That should be a name of
    this task alone, and should not replace a chosen host name without need.
    """
    if not _has_virtual_address(task):
        return []
    domain = assigned.network.spec.annotations.name
    names = [*assigned.aliases, *(f"{alias}.{domain}" for alias in assigned.aliases)]
    if hostname:
        return sorted(_mentioned([*names, hostname], settings) - {hostname})
    return [*container_names(task.service_annotations.labels, task.slot), *names]


def _has_virtual_address(task: Task) -> bool:
    return task.endpoint is not None and any(vip.addr for vip in task.endpoint.virtual_ips)


def _names_on(assigned: NetworkAttachment, task: Task, check: str, hostname: str) -> list[str]:
    """Return the names to redirect on one network for a task with a health check."""
    domain = assigned.network.spec.annotations.name

    def with_domain(names: Sequence[str]) -> list[str]:
        return [*names, *(f"{name}.{domain}" for name in names)]

    labels = task.service_annotations.labels
    service = [task.service_annotations.name, *assigned.aliases]
    shared = with_domain(service)
    all_tasks = [TASKS_PREFIX + name for name in shared]
    own = with_domain(
        [*container_names(labels, task.slot), *slot_names(service, task.slot), container_name(task)]
    )
    if hostname:  # The engine lists the host name itself.
        own.append(f"{hostname}.{domain}")
    used = _mentioned([*shared, *all_tasks, *own], check)
    if not _has_virtual_address(task):
        shared = [name for name in shared if name in used]
    if not addressing.parse_lenient(labels).early:  # Otherwise, DNS already lists a starting task.
        shared += [name for name in all_tasks if name in used]
    names = [*shared, *own]
    # In this file, unlike in DNS, a final dot makes another name.
    dotted = [name for name in names if re.search(rf"{re.escape(name.lower())}\.(?!\w)", check)]
    return [*names, *(f"{name}." for name in dotted if name in used)]


def _mentioned(names: Iterable[str], text: str) -> set[str]:
    """Return the names that occur in a text in lower case, other than as part of a longer one."""
    found = set()
    for name in sorted(names, key=len, reverse=True):
        if name and name.lower() in text:
            found.add(name)
            text = text.replace(name.lower(), " ")
    return found
