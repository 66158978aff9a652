"""Finds traffic that users expect to be encrypted, but that crosses hosts in plain text."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.contract import ENCRYPTED_OPTION
from swarm.model import Network, PublishMode
from swarm.settings.addressing import port_key
from swarm.util.port_ranges import show_ranges
from swarmctl.diagnose.check import Check, Remedy, note, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.text import listed


def judge_unencrypted_traffic(facts: ClusterFacts) -> Iterator[Check]:
    """Report unencrypted networks that undermine another network's or the swarm's encryption."""
    for network in facts.networks:
        if _is_encrypted(network):
            continue
        name = network.spec.annotations.name
        if network.spec.ingress and (ports := _ports_of_encrypted_services(facts)):
            fix, commands = _how_to_encrypt(network)
            # This is only a note, because the ports may carry TLS.
            yield note(
                "ingress",
                f"traffic to {listed(ports)} crosses hosts unencrypted: published ports use the"
                " ingress network, not the service's encrypted network",
                f"use TLS, publish in host mode, or {fix}",
                "unencrypted-ingress",
            ).with_commands(*commands)
        elif facts.encrypts_networks and _lacks_encryption_option(network):
            fix, commands = _how_to_encrypt(network)
            yield warning(
                "networks",
                f"network {name} is not encrypted, although this swarm encrypts new networks",
                fix,
                "unencrypted-network",
            ).with_commands(*commands)


def _is_encrypted(network: Network) -> bool:
    return network.driver_state is not None and ENCRYPTED_OPTION in network.driver_state.options


def _lacks_encryption_option(network: Network) -> bool:
    """Return whether an overlay network was created with encryption neither on nor off."""
    driver = network.spec.driver_config
    if driver is None:
        return True
    return driver.name in {"", "overlay"} and ENCRYPTED_OPTION not in driver.options


def _ports_of_encrypted_services(facts: ClusterFacts) -> list[str]:
    """Describe the routing mesh ports of all services that are on an encrypted network."""
    encrypted: set[str] = set()
    for network in filter(_is_encrypted, facts.networks):
        encrypted.update((network.id, network.spec.annotations.name))
    ports = []
    for service in facts.services.values():
        spec = service.spec
        targets = {config.target for config in (*spec.task.networks, *spec.networks)}
        if service.endpoint is None or encrypted.isdisjoint(targets):
            continue
        in_mesh = [
            port for port in service.endpoint.ports if port.publish_mode is PublishMode.INGRESS
        ]
        ranges = show_ranges(map(port_key, in_mesh))
        ports += [f"port {text} of {spec.annotations.name}" for text in ranges]
    return ports


def _how_to_encrypt(network: Network) -> Remedy:
    name = network.spec.annotations.name
    if not network.spec.ingress:
        return Remedy(
            "remove it and create it again with --opt encrypted, or with --opt encrypted=false"
        )
    ipv6 = " --ipv6" if network.spec.ipv6_enabled else ""
    remove = f"swarm network rm {name}"
    create = f"swarm network create --ingress --opt encrypted{ipv6} {name}"
    text = (
        "replace the ingress network: remove the published ports of all services (--publish-rm),"
        f" wait for the updates to end, run '{remove}' and '{create}', and publish them again"
        " with the same addresses and allowlists"
    )
    return Remedy(text, (remove, create))
