"""Groups a client's requests into deployments of a stack.

Docker's API has no request that deploys a stack. ``docker stack deploy`` removes the services that
it prunes, lists the stack's networks, and then creates or updates each service once, in random
order. Other clients give no such sign, so their deployment ends when they send a service again.

:mod:`manager.cluster.rollback_targets` explains why deployments matter.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

MAX_PAUSE: Final = 300.0
"""Seconds without a request after which a deployment is over."""

MAX_DEPLOYMENTS: Final = 256
"""Number of deployments that are remembered. The one that has been idle longest is dropped."""


class Deployer(NamedTuple):
    """A program that deploys a stack. ``announces`` is true for the ``docker`` command."""

    stack: str
    user_agent: str
    announces: bool


@dataclass(slots=True, kw_only=True)
class _Deployment:
    is_announced: bool = False
    has_changes: bool = False
    active_at: float = 0.0
    services: set[str] = field(default_factory=set)
    unchanged: dict[str, int] = field(default_factory=dict)
    """The versions of the unchanged services that have not been returned yet, by ID."""


class Deployments:
    """The deployments that are in progress through this process."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._latest: dict[Deployer, _Deployment] = {}

    def note_removal(self, deployer: Deployer) -> None:
        """Count the removal of a service as the first change of the next deployment."""
        self._keep(deployer, _Deployment(has_changes=True))

    def announce(self, deployer: Deployer) -> None:
        """Begin a deployment of the ``docker`` command."""
        last = self._current(deployer)
        has_pruned = last.has_changes and not last.services
        self._keep(deployer, _Deployment(is_announced=True, has_changes=has_pruned))

    def add(
        self, deployer: Deployer, service_id: str, version: int, *, is_changed: bool
    ) -> dict[str, int]:
        """Record that a service was created or updated.

        Return the services that are now known to be left alone by a deployment that changes
        others, with their versions. Each is returned once.
        """
        deployment = self._current(deployer)
        if service_id in deployment.services:
            deployment = _Deployment()
        if deployer.announces and not deployment.is_announced:
            return {}  # another command, such as "service scale"
        self._keep(deployer, deployment)
        deployment.services.add(service_id)
        if is_changed:
            deployment.has_changes = True
        else:
            deployment.unchanged[service_id] = version
        if not deployment.has_changes:
            return {}
        left_alone, deployment.unchanged = deployment.unchanged, {}
        return left_alone

    def _current(self, deployer: Deployer) -> _Deployment:
        deployment = self._latest.get(deployer)
        if deployment is None or self._now() - deployment.active_at > MAX_PAUSE:
            return _Deployment()
        return deployment

    def _keep(self, deployer: Deployer, deployment: _Deployment) -> None:
        deployment.active_at = self._now()
        self._latest.pop(deployer, None)
        self._latest[deployer] = deployment
        if len(self._latest) > MAX_DEPLOYMENTS:
            del self._latest[next(iter(self._latest))]
