"""Finds the kernel features that a swarm needs and that do not work on this host."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from swarm.contract import ENCRYPTED_OPTION
from swarm.errors import InvalidArgumentError
from swarm.settings.network_options import Scope, parse_options
from swarmctl.diagnose.host import try_kernel
from swarmctl.migrate.docker import Docker

_try_kernel_once = functools.cache(try_kernel)  # A takeover repeats its check while it waits.


class MissingFeature(NamedTuple):
    """A kernel feature that does not work. ``severity`` is ``error`` or ``warning``."""

    severity: str
    problem: str
    advice: str


def missing_features(docker: Docker) -> Iterator[MissingFeature]:
    """Try the kernel's features, and yield the missing ones that matter to Docker's swarm."""
    swarm = docker.swarm()
    features = _try_kernel_once(ipv6=":" in swarm.get("NodeAddr", ""))
    networks = []
    for network in docker.call("GET", "/networks"):
        if network["Driver"] == "overlay":
            networks.append(network)
    if swarm["ControlAvailable"]:
        used_here = {network["Id"] for network in networks if network.get("Ingress")}
        for task in docker.tasks_on(swarm["NodeID"]):  # Standalone containers have tasks, too.
            for attachment in task.get("NetworksAttachments") or ():
                used_here.add(attachment["Network"]["ID"])
    else:  # A worker knows only the networks that it uses.
        used_here = {network["Id"] for network in networks}
    return judge_features(features, networks, used_here)


def judge_features(
    features: Iterable[Mapping[str, Any]],
    networks: Sequence[Mapping[str, Any]],
    used_here: Collection[str],
) -> Iterator[MissingFeature]:
    """Yield an error for each missing feature that this host needs now.

    A feature that it may need later gets a warning. ``used_here`` contains network IDs.
    """
    for feature in features:
        if not feature["error"]:
            continue
        purpose = feature["needed_for"]
        problem = f"this host cannot use {feature['name']}, which Overswarm needs for {purpose}"
        if purpose in {"encrypted networks", "multicast"}:
            affected = [network for network in networks if purpose in _needs(network)]
            if affected:
                names = ", ".join(sorted(network["Name"] for network in affected))
                is_needed = any(network["Id"] in used_here for network in affected)
                severity = "error" if is_needed else "warning"
                yield MissingFeature(severity, f"{problem} ({names})", feature["error"])
        elif purpose == "large networks":
            yield MissingFeature("warning", problem, feature["error"])
        elif not feature["optional"]:
            yield MissingFeature("error", problem, feature["error"])


def _needs(network: Mapping[str, Any]) -> set[str]:
    """Return the functionality that a network's options ask for."""
    options = network.get("Options") or {}
    needs = set()
    if ENCRYPTED_OPTION in options:
        needs.add("encrypted networks")
    with contextlib.suppress(InvalidArgumentError):  # Invalid options are not the kernel's fault.
        parsed = parse_options(options)
        if parsed.explicit and parsed.scope is not Scope.OFF:
            needs.add("multicast")
    return needs
