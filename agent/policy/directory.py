"""Stores the policies that the managers have sent for this node's networks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import structlog
from google.protobuf.message import DecodeError

from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.errors import HostError, InvalidArgumentError
from swarm.settings import policy
from swarm.settings.policy import Identity, Mode, OutboundRule, Rule
from swarm.util.files import replace_file
from swarm.util.ip import IPNetwork

_R = TypeVar("_R")

log = structlog.get_logger(component="policy")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServicePolicy:
    """A service's identity and rules.

    ``outbound`` is None if its outbound traffic is unrestricted.
    """

    identity: Identity
    allow: tuple[Rule, ...] = ()
    outbound: tuple[OutboundRule, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """The policy of a network.

    Attributes:
        version: the version of the network object from which the mode and targets come.
        targets: rules by container name or prefix.
        services: the policies of the network's services, by service id.
    """

    mode: Mode
    version: int = 0
    targets: Mapping[str | IPNetwork, tuple[Rule, ...]] = field(default_factory=dict)
    services: Mapping[str, ServicePolicy] = field(default_factory=dict)


class Directory:
    """The policies of all networks, cached in a file for restarts without a manager.

    Attributes:
        networks: the policy of each network, by id. Entries are replaced, never modified.
    """

    def __init__(self, path: Path) -> None:
        self.networks: dict[str, Description] = {}
        self._path = path
        self._messages: dict[str, pb.NetworkPolicy] = {}
        self._removed: dict[str, set[str]] = {}  # services that still have tasks, by network
        self._followed: frozenset[str] = frozenset()

    def load(self) -> None:
        """Load the cached policies. A missing or corrupt file is ignored."""
        with contextlib.suppress(OSError, DecodeError):
            for message in pb.WatchPoliciesResponse.FromString(self._path.read_bytes()).networks:
                self._merge(message, ())

    def update(
        self, message: pb.WatchPoliciesResponse, in_use: Mapping[str, Container[str]]
    ) -> None:
        """Apply a policy update from a manager, and save the result.

        Args:
            message: a message from the WatchPolicies stream.
            in_use: the networks on this node, each with the services that have tasks on it. Both
                are kept even if the managers no longer know them, because tasks finish their work
                after their service was removed.
        """
        for network in message.networks:
            self._merge(network, in_use.get(network.network_id, ()))
        self._followed = frozenset(message.network_ids)
        for network_id in self.networks.keys() - in_use.keys():
            self.release(network_id)
        try:
            saved = pb.WatchPoliciesResponse(networks=self._messages.values())
            replace_file(self._path, saved.SerializeToString())
        except HostError as error:
            log.warning("policies.unsaved", reason=str(error))
            with contextlib.suppress(OSError):  # the next agent must not restore older rules
                self._path.unlink()

    def release(self, network_id: str) -> None:
        """Forget an unused network's policy, unless the managers still send updates for it."""
        if network_id in self.networks and network_id not in self._followed:
            del self.networks[network_id]
            del self._messages[network_id]
            del self._removed[network_id]

    def _merge(self, message: pb.NetworkPolicy, running: Container[str]) -> None:
        network_id = message.network_id
        old = self._messages.get(network_id, pb.NetworkPolicy())
        known = self.networks[network_id].services if network_id in self.networks else {}
        removed = self._removed.setdefault(network_id, set())
        removed_ids = old.services if message.complete else message.removed_service_ids
        removed.update(removed_ids)
        removed.difference_update(message.services)
        services = {**old.services, **message.services}
        finished = [service_id for service_id in removed if service_id not in running]
        for service_id in finished:
            removed.remove(service_id)
            services.pop(service_id, None)
        self._messages[network_id] = pb.NetworkPolicy(
            network_id=network_id,
            version=message.version,
            mode=message.mode,
            targets=message.targets,
            services=services,
        )
        targets = {}
        for target, text in message.targets.items():
            with contextlib.suppress(InvalidArgumentError):
                targets[policy.parse_target(target)] = lenient(policy.parse_allow, text)
        policies = {}
        for service_id, service_message in services.items():
            if service_id in message.services:
                policies[service_id] = _service(service_message)
            else:
                policies[service_id] = known[service_id]
        self.networks[network_id] = Description(
            mode=policy.mode_of({policy.MODE: message.mode}),
            version=message.version,
            targets=targets,
            services=policies,
        )


def lenient(parse: Callable[[str], tuple[_R, ...]], text: str) -> tuple[_R, ...]:
    """Parse rules, treating invalid text as an empty list, which allows nothing.

    Stored data: a manager may have stored the rules without validating them.
    """
    try:
        return parse(text) if text else ()
    except InvalidArgumentError as error:
        log.warning("policy.invalid", reason=str(error))
        return ()


def _service(message: pb.ServicePolicy) -> ServicePolicy:
    labels = frozenset(message.label_digests)
    return ServicePolicy(
        identity=Identity(service=message.name, stack=message.stack, labels=labels),
        allow=lenient(policy.parse_allow, message.allow),
        outbound=lenient(policy.parse_outbound, message.outbound) if message.outbound else None,
    )
