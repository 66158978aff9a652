"""``swarm policy check``, and the same checks for ``swarm stack deploy``."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import click

from swarm.errors import NotFoundError, SwarmError
from swarmctl.cli.docker_command import docker_environment, find_docker
from swarmctl.cli.parsing.options import flag, option, repeatable
from swarmctl.cli.printing.output import print_objects, print_warning

if TYPE_CHECKING:
    from swarmctl.stack_files.files import StackFiles
    from swarmctl.warnings.policy import Finding, Specs


@click.command()
@click.argument("stack", required=False, default="")
@repeatable(
    "-c, --compose-file, files",
    'Check this stack file before it is deployed ("-" for stdin)',
    "FILE",
)
@flag("--strict", "Also exit with status 1 for notes")
@option("--format, form", "Format output as 'json' or with a Go template")
@click.pass_obj
def check(host: str | None, stack: str, files: Sequence[str], strict: bool, form: str) -> int:
    """Find ineffective or misleading policy settings, in the cluster or in one STACK.

    Problems are mistyped labels, rules that match nobody, and rules that an open network or a
    published port makes useless. Notes are settings that may be intended, such as audit mode.

    With --compose-file, this checks the stack as it would be after a deployment, and changes
    nothing. That needs Docker's client, but no cluster.

    The exit status is 1 if there is a problem.
    """
    if stack.endswith((".yml", ".yaml")) and not files:
        raise click.UsageError(f"{stack} is not a stack's name: use --compose-file {stack}")
    findings = _of_files(host, files, stack) if files else _of_cluster(host, stack)
    passes = not any(strict or finding.is_problem for finding in findings)
    if form:
        print_objects([{"Passes": passes, "Findings": list(map(_as_json, findings))}], form=form)
    else:
        from swarmctl.diagnose.health.policy_findings import as_checks
        from swarmctl.diagnose.output import print_checks

        print_checks(as_checks(findings), fixes=True)
    return int(not passes)


def warn_before_deploying(host: str | None, files: StackFiles, name: str) -> Collection[str] | None:
    """Print the warnings about a stack that ``docker stack deploy`` would not show.

    Return the names of the services in its files, or None if they are not known.
    """
    from swarm.api import codec
    from swarm.model import ServiceSpec
    from swarm.reports.writers import sticky_warnings
    from swarmctl.warnings.policy import SERVICE

    try:
        cluster = _cluster(host)
    except SwarmError:  # the docker command will report the error
        return None
    try:
        stack = files.specs(name)
    except SwarmError as error:
        print_warning(f"the stack's policy was not checked: {error}")
        return None
    for finding in cluster.of_stack(stack):
        # The docker command itself prints the warnings for services that it updates.
        if finding.kind != SERVICE or finding.name not in cluster.services:
            print_warning(str(finding))
    for new in sorted(stack.services.keys() - cluster.services.keys()):
        for warning in sticky_warnings(codec.decode(ServiceSpec, stack.services[new])):
            print_warning(warning)
    return stack.services.keys()


def _cluster(host: str | None) -> Specs:
    from swarm.client import connect
    from swarmctl.policy.cluster import read_specs

    with connect(host) as client:
        return read_specs(client)


def _of_cluster(host: str | None, stack: str) -> list[Finding]:
    specs = _cluster(host)
    if not stack:
        return list(specs.findings())
    part = specs.stack(stack)
    if not part.services and not part.networks:
        raise NotFoundError(f"stack {stack} not found")
    return list(specs.of_stack(part))


def _of_files(host: str | None, files: Sequence[str], name: str) -> list[Finding]:
    from swarmctl.stack_files.files import StackFiles
    from swarmctl.warnings.policy import Specs

    names = [part for file in files for part in file.split(",")]
    stack = StackFiles(find_docker(), names, docker_environment()).specs(name or "stack")
    try:
        cluster = _cluster(host)
    except SwarmError as error:
        print_warning(f"the files are checked without the cluster's services and networks: {error}")
        cluster = Specs()
    return list(cluster.of_stack(stack))


def _as_json(finding: Finding) -> dict[str, str]:
    return {
        "Level": "problem" if finding.is_problem else "note",
        "Fault": str(finding.fault),
        "Kind": finding.kind,
        "Name": finding.name,
        "Text": finding.text,
        "Fix": finding.fix,
    }
