"""The name of a task's container, which is also its name in DNS."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final

from swarm.docker.task_templates import task_name
from swarm.model import Task

if TYPE_CHECKING:
    from publicsuffixlist import PublicSuffixList

_PRIVATE_DOMAINS: Final = frozenset(
    {"consul", "corp", "home", "internal", "intranet", "lan", "local", "localdomain", "private"}
)


def container_name(task: Task) -> str:
    """Return the task's name, with its ID appended if the name could be that of an outside host.

    Otherwise, a scheduler could capture ``api.example.com`` with a task of the service ``api``.
    """
    name = task_name(task)
    if name.endswith(task.id) or not _is_domain_name(name.lower().removesuffix(".")):
        return name
    return f"{name.removesuffix('.')}.{task.id}"


def _is_domain_name(name: str) -> bool:
    _, dot, last = name.rpartition(".")
    return bool(dot and (last in _PRIVATE_DOMAINS or _public_suffixes().publicsuffix(name)))


@cache
def _public_suffixes() -> PublicSuffixList:
    from publicsuffixlist import PublicSuffixList  # only external schedulers choose names

    return PublicSuffixList(accept_unknown=False, only_icann=True)
