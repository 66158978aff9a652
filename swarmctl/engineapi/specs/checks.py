"""Fetches what :mod:`swarmctl.warnings` must know about the cluster or the engine."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import islice
from typing import Final

from swarm.api.docker.swarmkit import objects_pb2, specs_pb2, types_pb2
from swarm.settings.policy import ALLOW, STACK_LABEL
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.upstream.catalog import in_batches
from swarmctl.warnings import traefik
from swarmctl.warnings.policy import Fault, Specs, selected_by
from swarmctl.warnings.spec_warnings import MAX_WARNINGS

PREFIX: Final = "policy warning: "


async def traefik_warnings(
    call: Call, spec: specs_pb2.ServiceSpec, old: specs_pb2.ServiceSpec | None = None
) -> list[str]:
    """Return a warning if a service needs Traefik's network label, and its ``old`` spec did not."""
    if not traefik.lacks_network(spec) or (old is not None and traefik.lacks_network(old)):
        return []
    services = await call.daemon.services.list()
    proxies = [service.spec for service in services if traefik.is_traefik(service.spec)]
    configs = await call.daemon.configs.with_ids(traefik.config_ids(proxies))
    if traefik.has_default_network(proxies, (config.spec.data for config in configs)):
        return []
    networks = await call.daemon.matching_networks(traefik.networks_of(spec))
    names = {network.id: network.spec.annotations.name for network in networks}
    return [str(traefik.advice(spec, proxies, names))]


async def rule_warnings(call: Call, spec: specs_pb2.ServiceSpec) -> list[str]:
    """Return warnings about the policy rules and ports of a new or updated service.

    ``swarm deploy`` turns them off. It has checked its whole stack, not only what exists so far.
    """
    if call.flag("policyChecked"):
        return []
    if ALLOW not in spec.annotations.labels and not spec.endpoint.ports:
        return []
    findings = (await _specs(call, [spec])).rules_of_service(spec.annotations.name)
    return [str(finding) for finding in islice(findings, MAX_WARNINGS)]


async def add_stack_problems(
    call: Call, labels: Collection[str], tasks: Sequence[objects_pb2.Task]
) -> None:
    """For ``docker stack ps``, show each service's policy problems as its tasks' error text.

    The docker command drops the warnings of a create in ``stack deploy``, and ``stack ps`` is the
    only other command of a stack that prints text from the server.

    Raises:
        RefusedError: there are problems, but no task. The command fails in that case anyway.
    """
    pairs = (label.partition("=") for label in labels)
    stack = next((value for key, _, value in pairs if key == STACK_LABEL), "")
    if not stack or not call.from_docker_command:
        return
    services = await call.daemon.services.list(labels={STACK_LABEL: stack})
    specs = await _specs(call, [service.spec for service in services])
    problems = {}
    for service in services:
        findings = specs.of_service(service.spec.annotations.name)
        if texts := [str(finding) for finding in findings if finding.is_problem]:
            problems[service.id] = PREFIX + "; ".join(texts[:MAX_WARNINGS])
    if problems and not tasks:
        lines = [f"nothing found in stack: {stack}", *sorted(problems.values())[:MAX_WARNINGS]]
        raise RefusedError(404, "\n".join(lines))
    for task in tasks:
        if task.desired_state < types_pb2.TASK_STATE_SHUTDOWN and not task.status.err:
            task.status.err = problems.get(task.service_id, "")


async def _specs(call: Call, checked: Sequence[specs_pb2.ServiceSpec]) -> Specs:
    """Fetch the networks and services that are needed to check the given services' rules.

    Services that no rule names are fetched only if a selector is left without a match.
    """
    daemon = call.daemon
    targets: set[str] = set()
    for spec in checked:
        targets.update(config.target for config in (*spec.task.networks, *spec.networks))
    networks = {network.id: network.spec for network in await daemon.matching_networks(targets)}
    selected = selected_by(checked)
    services = list(await daemon.services.with_names(selected.services))
    for stack in selected.stacks:
        services += await daemon.services.list(labels={STACK_LABEL: stack})

    def known() -> Specs:
        return Specs((*(service.spec for service in services), *checked), networks)

    def has_unmatched() -> bool:
        specs = known()
        for spec in checked:
            findings = specs.rules_of_service(spec.annotations.name)
            if any(finding.fault is Fault.CLIENT for finding in findings):
                return True
        return False

    if has_unmatched():
        # A rule matches no known client. Another service on these networks may match it.
        services += await in_batches(networks, lambda ids: daemon.services.list(network_ids=ids))
        if selected.has_labels and has_unmatched():
            # The warning suggests a service that has the label but is on other networks.
            services += await daemon.services.list()
    return known()
