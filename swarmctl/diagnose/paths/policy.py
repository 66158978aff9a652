"""Explains why network policy allows or refuses a traced connection. This module does no I/O."""

from __future__ import annotations

from ipaddress import ip_address

from swarm.errors import InvalidArgumentError
from swarm.reports.facts import ConnectionFacts, PolicyFacts
from swarm.settings.policy import Mode, can_be_named, is_host_name, names_in, parse_outbound
from swarmctl.diagnose.check import Check, failed, passed, warning


def judge_policy(facts: PolicyFacts, network: str, port: int) -> Check:
    """Check whether a network's policy allows a connection to a TCP port (0 means any port)."""
    # A service's only task reaches itself, which says nothing about its other tasks.
    if facts.rule and not (facts.refuses_peers and facts.is_service):
        return passed("policy", f"allowed by this rule of {facts.server}: {facts.rule}")
    rule = f"{port or 'PORT'} from {facts.client}"
    if facts.is_service:
        fix = f"swarm service update --allow-add '{rule}' {facts.server}"
    else:
        rules = "; ".join((*facts.rules, rule))
        fix = f"swarm network update --allow '{facts.server}={rules}' {network}"
    what = f"{facts.client} on port {port}" if port else facts.client
    text = f"no rule of {facts.server} allows {what} ({_listed(facts)})"
    if facts.rule:
        verb = "refuses" if facts.mode == Mode.ENFORCE else "would refuse"
        text = (
            f"this task may reach itself, but network {network} {verb} other replicas and"
            f" one-off tasks of {facts.server}: {text}"
        )
        return warning("policy", text, fix, "policy").verbatim()
    if facts.mode == Mode.ENFORCE:
        return failed("policy", f"refused by network {network}: {text}", fix, "policy").verbatim()
    return warning("policy", f"only audited by network {network}: {text}", fix, "policy").verbatim()


def judge_outbound(facts: PolicyFacts, address: str, port: int, name: str = "") -> Check:
    """Check whether a container's outbound rules allow a TCP connection, or a ping for port 0.

    ``name`` is the host name that the container has just resolved to ``address``.
    """
    if facts.rule:
        return passed("policy", f"allowed by this outbound rule of {facts.client}: {facts.rule}")
    name = name.lower().removesuffix(".")
    by_name = is_host_name(name) and can_be_named(ip_address(address))
    destination = name if by_name else address
    rule = f"{port or 'icmp'} to {destination}"
    command = f"swarm service update --outbound-add '{rule}' {facts.client}"
    if facts.is_service:
        fix = command
    else:
        fix = f"start the container with '{rule}' in its label overswarm.outbound"
    text = f"refused: no outbound rule of {facts.client} allows {rule} ({_listed(facts)})"
    if not by_name and any(map(_has_names, facts.rules)):
        text += "; a host name allows only remote addresses from DNS answers that have not expired"
    if not port:
        fix = f"name a port with --port, or: {fix}"
    return failed("policy", text, fix, "policy").with_commands(command)


def judge_ingress(facts: PolicyFacts, address: str, tried: ConnectionFacts | None) -> Check:
    """Check whether a task reaches an address on the ingress network.

    ``tried`` is None if the task's outbound rules forbid the attempt.
    """
    fix = "connect over a network that both are on, or to the published port on a node's address"
    if tried is None:
        text = (
            f"refused: {address} is on the ingress network, where {facts.client or 'a task'} "
            "opens no connections because it has outbound rules"
        )
        return failed("policy", text, fix, "policy")
    if not tried.error:
        return passed("ingress", f"{address}, on the ingress network, answers")
    text = (
        f"{address} is on the ingress network and does not answer ({tried.error}). There, a task "
        "reaches only the published ports of tasks that are on no enforcing network"
    )
    return failed("ingress", text, fix, "no-answer")


def _has_names(rule: str) -> bool:
    try:
        return bool(names_in(parse_outbound(rule)))
    except InvalidArgumentError:
        return False


def _listed(facts: PolicyFacts) -> str:
    return f"its rules: {'; '.join(facts.rules)}" if facts.rules else "it has no rules"
