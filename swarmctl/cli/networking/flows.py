"""The ``swarm flows`` and ``swarm policy`` commands."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from swarm.errors import NotFoundError, PreconditionError, SwarmError
from swarm.reports.flows import ALLOWED, AUDITED, CONTAINER, REFUSED, FlowFacts
from swarm.util.durations import SECOND
from swarm.util.lookup import lookup
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import (
    FORMAT_HELP,
    flag,
    option,
    parse_filters,
    parse_time,
    pass_client,
    repeatable,
)
from swarmctl.cli.printing.output import (
    Row,
    columns,
    matches,
    print_list,
    print_objects,
    printable,
    rfc3339,
    since,
)

if TYPE_CHECKING:
    from swarm.client import Client
    from swarm.model import Network
    from swarmctl.flows.collect import Observed

FOLLOW_INTERVAL: Final = 1.0
FOLLOW_TIMEOUT: Final = 4.0
"""How long ``--follow`` waits for each node's response, in seconds."""

_FILTERS: Final = ("client", "server", "name", "port", "verdict")
_VERDICTS: Final = (ALLOWED, AUDITED, REFUSED)
_COLUMNS: Final = columns(
    "Network", "From", "To", "Ports", "Verdict", "Connections", "Age",
    From="CLIENT", To="SERVER", Ports="PORT", Age="LAST SEEN",
)  # fmt: skip
_SINCE: Final = option(
    "--since, start",
    "Only flows with a connection since a time (e.g. 2026-01-02T13:23:37Z) or for a duration"
    " (e.g. 42m)",
    metavar="TIME",
)


@click.command()
@click.argument("network", required=False, default="")
@repeatable("--filter, conditions", f"Filter output: {', '.join(_FILTERS)}", "NAME=VALUE")
@flag("-f, --follow", "Print new connections as they are made")
@option("--format, form", FORMAT_HELP, default="table")
@_SINCE
@pass_client
def flows(
    client: Client, network: str, conditions: Sequence[str], follow: bool, form: str, start: str
) -> None:
    """Show who connects to whom, on which port, how often, and whether the policy allowed it.

    Connections are recorded on networks in audit or enforce mode, and for containers with outbound
    rules. The verdict 'audited' means that enforcing would have refused them. Run this on a manager
    to see all nodes.
    """
    from swarmctl.flows.collect import Collector

    filters = _filters(conditions)
    first = _time(start)
    if follow and form.startswith("table "):
        raise click.BadParameter(
            "--follow cannot align a table: omit 'table'", param_hint="--format"
        )
    collector = Collector()
    observed = collector.poll(client)
    network_ids = [_network_id(observed, network)] if network else None
    observed = observed.only(network_ids, first)
    warned = _warn(observed, set())
    rows = _rows(observed.flows, observed.names, filters, form)
    if not observed.flows:
        hint = _open_network_hint(observed, network_ids)
        if hint:
            click.echo(hint, err=True)
    if not follow:
        print_list(rows, _COLUMNS, form=form)
        return
    _print_events(rows if start else [], form)
    while True:
        time.sleep(FOLLOW_INTERVAL)
        try:
            observed = collector.poll(client, FOLLOW_TIMEOUT).only(network_ids)
        except SwarmError as error:  # for example during an election
            if str(error) not in warned:
                click.echo(f"Warning: {printable(str(error))}; still trying", err=True)
            warned.add(str(error))
            continue
        warned = _warn(observed.only(since=first), warned)
        _print_events(_rows(observed.new, observed.names, filters, form), form)


@click.group(cls=Group, lazy={"check": "swarmctl.cli.networking.policy_check:check"})
def policy() -> None:
    """Work with network policies."""


@policy.command()
@click.argument("network")
@option("--stack", "Only print the labels of this stack", metavar="NAME")
@option(
    "--file-version",
    "Version line for the output; Docker merges only files of the same version",
    metavar="VERSION",
)
@flag("--include-refused", "Also allow connections that were refused")
@_SINCE
@option("--format, form", "Format output as 'json' or with a Go template, instead of YAML")
@pass_client
def suggest(
    client: Client,
    network: str,
    stack: str,
    file_version: str,
    include_refused: bool,
    start: str,
    form: str,
) -> int:
    """Print the narrowest labels that allow the connections that were observed on NETWORK.

    To adopt a policy, put the network into audit mode, let your services run for a while, add these
    labels to the stack file, and switch to enforce mode.

    The exit status is 1 if flows are missing, or a rule cannot be written. The output then says
    why.
    """
    from swarm.settings.bridging import asks_for_bridge
    from swarm.settings.policy import STACK_LABEL, Mode, mode_of
    from swarmctl.flows import stack_file
    from swarmctl.flows.collect import Collector
    from swarmctl.flows.suggest import suggest as suggest_rules

    if file_version and not re.fullmatch(r"3(\.\d+)?", file_version, re.ASCII):
        raise click.BadParameter(
            f"{file_version!r} is not a version such as 3.8", param_hint="--file-version"
        )
    first = _time(start)
    services = client.services()
    observed = Collector().poll(client)
    selected = _network(observed.networks or client.networks(), network)
    name = selected.spec.annotations.name
    if selected.spec.ingress:
        raise PreconditionError(f"{name} carries published ports, and cannot have a policy")
    if asks_for_bridge(selected.spec):
        raise PreconditionError(f"{name} is bridged, and cannot have a policy")
    if not observed.only([selected.id], first).flows:
        if mode_of(selected.spec.annotations.labels) is Mode.OPEN:
            raise PreconditionError(
                f"{name} is open, so its connections are not recorded: {_audit(name)}"
            )
        _warn(observed.only([selected.id], first), set())
        period = f"since {start}" if start else "yet"
        raise PreconditionError(
            f"no connections were recorded on {name} {period}: use its services, and try again"
        )
    result = suggest_rules(
        selected, services, observed, include_refused=include_refused, since=first
    )
    if stack:
        if not any(
            service.spec.annotations.labels.get(STACK_LABEL) == stack for service in services
        ):
            raise NotFoundError(f"stack {stack} not found")
        result.services = [service for service in result.services if service.stack == stack]
        result.targets = {}
    if form:
        fields = {
            "Network": name,
            "Complete": not result.gaps,
            "Gaps": result.gaps,
            "Refused": result.refused,
            "Earlier": result.earlier,
            "Widened": result.widened,
            "Services": [
                {"Name": service.service, "Stack": service.stack, "Labels": dict(service.labels)}
                for service in result.services
            ],
            "Targets": result.targets,
        }
        print_objects([fields], form=form)
    else:
        click.echo("\n".join(stack_file.lines(result, file_version)))
    if result.gaps:
        more = f" (and {len(result.gaps) - 1} more)" if len(result.gaps) > 1 else ""
        click.echo(
            f"Warning: the rules are incomplete: {printable(result.gaps[0])}{more}", err=True
        )
    return int(bool(result.gaps))


def _time(text: str) -> int:
    try:
        return parse_time(text) if text else 0
    except click.BadParameter as error:
        raise click.BadParameter(
            f"{text!r} is neither a time nor a duration such as 42m", param_hint="--since"
        ) from error


def _filters(conditions: Iterable[str]) -> dict[str, list[str]]:
    filters = parse_filters(conditions, known=_FILTERS)
    for verdict in filters.get("verdict", ()):
        if verdict not in _VERDICTS:
            raise click.BadParameter(
                f"invalid verdict {verdict!r}; use one of: {', '.join(_VERDICTS)}",
                param_hint="--filter",
            )
    return filters


def _network(networks: Iterable[Network], reference: str) -> Network:
    match = lookup(
        "network", reference, networks, lambda network: (network.id, network.spec.annotations.name)
    )
    if match is None:
        raise NotFoundError(f"network {reference} not found")
    return match


def _network_id(observed: Observed, reference: str) -> str:
    if observed.networks is not None:
        return _network(observed.networks, reference).id
    match = lookup("network", reference, observed.names.items(), lambda id_and_name: id_and_name)
    if match is None:
        raise NotFoundError(f"this node has no flows of network {reference}: run this on a manager")
    return match[0]


def _audit(network: str) -> str:
    return f"run 'swarm network update --policy audit {network}', which refuses nothing"


def _open_network_hint(observed: Observed, network_ids: Sequence[str] | None) -> str:
    """Return a hint to enable audit mode if all selected networks are open, otherwise ""."""
    from swarm.settings.bridging import asks_for_bridge
    from swarm.settings.policy import Mode, mode_of

    networks = [
        network
        for network in observed.networks or ()
        if not network.spec.ingress and (not network_ids or network.id in network_ids)
    ]
    if not networks or any(
        mode_of(network.spec.annotations.labels) != Mode.OPEN for network in networks
    ):
        return ""
    if all(asks_for_bridge(network.spec) for network in networks):
        return "Connections on bridged networks are not recorded, because they have no policy."
    name = networks[0].spec.annotations.name if network_ids else "NETWORK"
    return f"Connections on open networks are not recorded: {_audit(name)}."


def _warn(observed: Observed, warned: set[str]) -> set[str]:
    """Warn about gaps in the flow data that are not in ``warned``. Return the keys of all gaps."""
    gaps = {}
    for gap in observed.gaps:
        if gap.until is None:
            key = gap.text
        else:
            # The message contains a growing count of lost connections, so it cannot be the key.
            node = gap.text.split()[0]
            key = f"lost {node} {gap.network_id}"
        gaps[key] = gap
    for key, gap in gaps.items():
        if key not in warned:
            click.echo(f"Warning: {gap.text}", err=True)
    return set(gaps)


def _rows(
    recorded: Iterable[FlowFacts],
    names: Mapping[str, str],
    filters: Mapping[str, list[str]],
    form: str,
) -> list[Row]:
    """Convert the matching flows to rows. In table format, flows to one hostname are merged."""
    from swarmctl.flows.collect import by_name

    recorded = [
        facts for facts in recorded if _passes(_row(facts, names[facts.key.network_id]), filters)
    ]
    shown = by_name(recorded, names) if form in {"", "table"} else recorded
    return [_row(flow, names[flow.key.network_id]) for flow in shown]


def _passes(row: Row, filters: Mapping[str, list[str]]) -> bool:
    servers = {row["Server"], row["To"], *row["ServerNames"]}
    tests = {
        "client": lambda text: text in {row["Client"], row["From"]},
        "server": lambda text: text in servers,
        "name": lambda text: text in {row["Client"], row["From"], *servers},
        "port": lambda text: text in {str(row["Port"]), row["Ports"]},
        "verdict": lambda text: text == row["Verdict"],
    }
    return matches(filters, tests)


def _row(flow: FlowFacts, network: str) -> Row:
    from swarm.reports.flows import port_text
    from swarmctl.flows.collect import server_text

    key = flow.key
    network_name = (network or key.network_id) if key.network_id else "(outbound)"
    return {
        "Network": network_name,
        "NetworkID": key.network_id,
        "Client": key.client,
        "ClientKind": key.client_kind,
        "Server": key.server,
        "ServerKind": key.server_kind,
        "ServerNames": list(key.server_names),
        "Protocol": key.protocol,
        "Port": key.port,
        "Verdict": key.verdict,
        "Connections": flow.connections,
        "FirstSeen": rfc3339(flow.first_seen // SECOND * SECOND),
        "LastSeen": rfc3339(flow.last_seen // SECOND * SECOND),
        "From": _selector(key.client_kind, key.client),
        "To": _selector(key.server_kind, server_text(key)),
        "Ports": port_text(key),
        "Age": f"{since(flow.last_seen)} ago",
    }


def _selector(kind: str, name: str) -> str:
    """Format the name of a client or server in the syntax of policy rules."""
    return f"{kind}:{name}" if kind == CONTAINER else name


def _print_events(rows: Sequence[Row], form: str) -> None:
    rows = sorted(rows, key=lambda row: row["LastSeen"])
    if form not in {"", "table"}:
        print_list(rows, _COLUMNS, form=form)
    else:
        for row in rows:
            line = "{LastSeen}  {Verdict}  {Network}  {From} -> {To} {Ports}  +{Connections}"
            print(printable(line.format_map(row)))
    sys.stdout.flush()
