"""Reads the options that this engine adds to overlay networks from ``default-network-opts``.

The takeover stores those of its own host in the networks (:mod:`manager.migrate.network_defaults`).
Every other host can only compare.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from swarm.api.docker.swarmkit import objects_pb2
from swarm.contract import ENCRYPTED_OPTION, MTU_OPTION
from swarm.docker.network_options import is_overlay_option
from swarm.docker.process import default_network_options
from swarm.errors import HostError
from swarm.reports.migration import Code, Loss
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.findings import Finding, Subject
from swarmctl.migrate.journal import Plan

_CARRIED: Final = (ENCRYPTED_OPTION, MTU_OPTION, "dsr")
"""The default options that have an effect on Docker's overlay networks."""


def configured(proc: Path) -> dict[str, str]:
    """Return the defaults on dockerd's command line, or in its file as that is now."""
    return default_network_options(proc, "overlay")


def in_effect(docker: Docker) -> dict[str, str]:
    """Return the defaults that the running engine applies.

    Its file may have been edited since its start. So the file decides only if the engine has no
    network that shows the answer.
    """
    defaults = {}
    with contextlib.suppress(HostError, OSError):  # the check reports that
        defaults = _carried(configured(Dockerd(docker).proc))
    listed = {
        network["Id"]: network["Options"] or {} for network in docker.call("GET", "/networks")
    }
    for network_id, actual in engine_options(docker).items():
        # A manager lists the options that the swarm stores, and a worker those of its own copy.
        for key in set(_CARRIED) - listed.get(network_id, actual).keys():
            defaults.pop(key, None)
            if key in actual:
                defaults[key] = actual[key]
    return defaults


def engine_options(docker: Docker) -> dict[str, dict[str, str]]:
    """Return the options of the engine's own copies of overlay networks, by network ID."""
    options = {}
    for network in docker.networks():
        takes_defaults = network["Driver"] == "overlay" and not network["ConfigFrom"]["Network"]
        if takes_defaults and network.get("Containers"):  # Otherwise, the engine may have no copy.
            options[network["Id"]] = _carried(network["Options"] or {})
    return options


def announce(defaults: Mapping[str, str]) -> Iterator[str]:
    """Describe what a takeover does with its host's defaults."""
    if defaults:
        yield (
            "Overlay networks keep these options from this host's default-network-opts, and get"
            f" them on all nodes: {_listed(defaults)}."
        )
    if ENCRYPTED_OPTION in defaults:
        yield "New overlay networks are encrypted too, as with 'swarm update --encrypt-networks'."


def judge_configured(node: Subject, proc: Path, defaults: Mapping[str, str]) -> Iterator[Finding]:
    """Warn of the options that some networks will lack. ``defaults`` are those in effect."""
    for key, value in configured(proc).items():
        if is_overlay_option(key) and key not in defaults:
            problem = (
                f"overlay networks will not get the option {key} from default-network-opts,"
                " because it has no effect in the running Docker"
            )
            advice = f"create those that need it again, with --opt {key}={value}"
            yield node.warning(Code.ENGINE_SETTING, problem, advice)
    if mtu := defaults.get(MTU_OPTION):
        problem = "overlay networks that you create later will not get the default MTU"
        advice = f"let Overswarm detect their MTU, or create them with --opt {MTU_OPTION}={mtu}"
        yield node.warning(Code.ENGINE_SETTING, problem, advice)


def before_takeover(node: Subject, defaults: Mapping[str, str]) -> Iterator[Finding]:
    """Warn that this host's defaults depend on those of the host that will take the swarm over."""
    if defaults:
        problem = (
            f"its default-network-opts ({_listed(defaults)}) are carried over only if the manager"
            " that takes the swarm over has them too"
        )
        advice = "unless 'swarm migrate check' names them there, add them there and restart Docker"
        yield node.warning(Code.ENGINE_SETTING, problem, advice)


def after_takeover(
    networks: Iterable[objects_pb2.Network],
    copies: Mapping[str, Mapping[str, str]],
    defaults: Mapping[str, str],
) -> Iterator[Finding]:
    """Warn of networks whose options change on this host. See :func:`engine_options` for copies."""
    for network in networks:
        if network.driver_state.name != "overlay" or network.spec.network:
            continue
        subject = Subject("network", network.id, network.spec.annotations.name)
        stored = _carried(network.driver_state.options)
        actual = copies.get(network.id, {**defaults, **stored})
        if actual == stored:
            continue
        problem = (
            f"its options on this host change from {_listed(actual)} to {_listed(stored)}, because"
            " the takeover did not store this host's default-network-opts"
        )
        loss = None
        if ENCRYPTED_OPTION in actual.keys() - stored.keys():
            problem += ". This node will send unencrypted traffic"
            loss = Loss.ENCRYPTION
        advice = "create the network again, with --opt for each option that it needs"
        yield subject.warning(Code.ENGINE_SETTING, problem, advice, loss)


def drop_unusable_encryption(docker: Docker, plan: Plan, findings: Iterable[Finding]) -> bool:
    """Remove default encryption from the plan if a swarm's only node cannot encrypt.

    Docker encrypts nothing there either. Return whether the plan has changed.
    """
    defaults = dict(plan.networks.defaults)
    if defaults.pop(ENCRYPTED_OPTION, None) is None or not any(map(_cannot_encrypt, findings)):
        return False
    if len(docker.nodes()) > 1:
        return False
    plan.networks = replace(plan.networks, defaults=defaults)
    return True


def advise_on_encryption(
    findings: Iterable[Finding], defaults: Mapping[str, str], *, is_taken_over: bool
) -> None:
    """Tell a host that cannot encrypt how to migrate without encryption.

    Docker runs encrypted networks on such a host too, although they reach no other node.
    """
    if is_taken_over:
        remedy = f"create the network again with --opt {ENCRYPTED_OPTION}=false"
    elif ENCRYPTED_OPTION in defaults:
        remedy = (
            f"remove {ENCRYPTED_OPTION} from default-network-opts on all nodes, and restart Docker"
            " there, which stops their containers"
        )
    else:
        return
    for finding in filter(_cannot_encrypt, findings):
        finding["Advice"] = f"resolve this. Or, to migrate without encryption, {remedy}"


def _cannot_encrypt(finding: Finding) -> bool:
    return bool(finding["Code"] == Code.KERNEL and " is encrypted: " in finding["Problem"])


def _carried(options: Mapping[str, str]) -> dict[str, str]:
    carried = {key: str(options[key]) for key in _CARRIED if key in options}
    if ENCRYPTED_OPTION in carried:
        carried[ENCRYPTED_OPTION] = ""  # Docker encrypts whatever the value, even "false".
    return carried


def _listed(options: Mapping[str, str]) -> str:
    words = [f"{key}={value}" if value else key for key, value in sorted(options.items())]
    return " and ".join(words) or "none"
