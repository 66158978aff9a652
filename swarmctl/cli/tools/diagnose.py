"""The commands ``swarm trace``, ``swarm doctor`` and ``swarm connectivity``."""

from __future__ import annotations

import base64
import contextlib
import sys
from functools import partial
from typing import Final

import click

from swarm.client import Client
from swarm.contract import STATE_DIR
from swarm.ssh.session import session_of
from swarmctl.cli.host_calls import call_host
from swarmctl.cli.parsing.options import option, pass_client
from swarmctl.cli.parsing.output_file import OUTPUT_FILE, OutputFile
from swarmctl.cli.printing.output import print_objects
from swarmctl.cli.printing.progress import ProgressLine

_PORT: Final = option(
    "-p, --port",
    "TCP port that must accept connections",
    type=click.IntRange(0, 65_535),
    metavar="PORT",
    default=0,
    show_default=False,
)
_FORMAT: Final = option("-f, --format, form", "Format output as 'json' or with a Go template")


@click.command()
@click.argument("source", metavar="CONTAINER")
@click.argument("target", metavar="CONTAINER|SERVICE|NAME|ADDRESS")
@_PORT
@_FORMAT
@pass_client
def trace(client: Client, source: str, target: str, port: int, form: str) -> int:
    """Trace the path between two containers, hop by hop, and show where it breaks.

    All nodes along the path compare their actual state with the desired state, and send packets to
    each other. Run this on a manager; a worker can test only its own end.

    With the address of an outside client in place of CONTAINER, this checks the allowlists of the
    ports that a service or node publishes.

    The exit status is 1 if something on the path does not work.
    """
    from swarmctl.diagnose.output import as_json, print_trace
    from swarmctl.diagnose.trace import trace as follow

    with ProgressLine() as progress:
        result = follow(client, source, target, port, progress=progress.step)
    failure = result.failure
    if form:
        fields = {
            "Source": source,
            "Target": target,
            "Port": port,
            "Works": failure is None,
            "Fault": "" if failure is None else failure.fault,
            "Hops": list(map(as_json, result.hops)),
        }
        print_objects([fields], form=form)
    else:
        print_trace(result.hops)
    return int(failure is not None)


@click.command()
@option(
    "--outbound", "Address outside the overlay to test (default: another node)", metavar="HOST:PORT"
)
@_FORMAT
@pass_client
def connectivity(client: Client, outbound: str, form: str) -> int:
    """Test whether all nodes can reach each other, with a container on each of them.

    Every container connects to every other one by name and by address, with TCP, UDP and packets of
    full size. It also connects to a service, to a published port, and out of the overlay.
    Everything is removed at the end, also after Ctrl-C.

    The exit status is 1 if something does not work.
    """
    from swarmctl.diagnose.connectivity import check_connectivity
    from swarmctl.diagnose.output import as_json, print_connectivity, print_trace

    with ProgressLine() as progress:
        report = check_connectivity(
            client, outbound=outbound, progress=progress.step, warn=progress.warn
        )
    if form:
        results = [
            {
                "Source": result.source,
                "Target": result.target,
                "Test": str(result.test),
                "Error": result.error,
            }
            for result in report.results
        ]
        fields = {
            "Works": report.works,
            "Nodes": list(report.nodes),
            "Skipped": dict(report.skipped),
            "Broken": dict(report.broken),
            "Results": results,
            "Cause": list(map(as_json, report.cause)),
            "Encryption": list(map(as_json, report.encryption)),
        }
        print_objects([fields], form=form)
    else:
        print_connectivity(report)
        if report.cause:
            click.echo("\nThe first of these paths, hop by hop:\n")
            print_trace(report.cause)
    return int(not report.works)


@click.command()
@click.argument("service", required=False)
@option(
    "--bundle", "Also write an archive for a bug report, without keys or tokens", type=OUTPUT_FILE
)
@option("--state-dir", "State directory of the daemon", metavar="DIRECTORY", default=STATE_DIR)
@_FORMAT
@click.pass_obj
def doctor(
    host: str | None, service: str | None, bundle: OutputFile | None, state_dir: str, form: str
) -> int:
    """Check this host and its cluster, and say how to fix problems.

    Run it on a manager to check all nodes. It also works while the daemon is down, and on a host
    that is not part of a swarm yet. Over SSH, it checks the remote host.

    It tests the published ports, networks, names and outbound access of running tasks, with
    packets that their programs never see. On a large cluster, it draws a sample. With SERVICE, it
    tests all tasks of that service, and nothing else.

    A summary repeats the failures, causes first. The exit status is 1 if something does not work,
    or if you may not use the daemon. Warnings do not count.
    """
    from swarmctl.diagnose.check import Check, first_failure, lacks_access
    from swarmctl.diagnose.output import as_json, print_report

    examine = partial(
        call_host,
        host,
        "doctor",
        service=service,
        state_dir=state_dir,
        with_bundle=bundle is not None,
    )
    session = session_of(host)  # before the spinner, because ssh may ask a question
    with ProgressLine() as progress:
        if session:
            progress.step(f"Running the checks on {session.address.host}")
            report = examine()
        else:
            report = examine(progress=progress.step)
    checks = list(map(Check.from_fields, report["checks"]))
    remark = ""
    if bundle is not None:
        bundle.write(base64.b64decode(report["bundle"]))
        subject = session.address.host if session else "this host"
        contents = f"the state and log of {subject}: names and addresses, but no keys"
        remark = f"{bundle.name} contains {contents}."
    works = first_failure(checks) is None and not lacks_access(checks)
    with contextlib.redirect_stdout(sys.stderr if bundle and bundle.is_stdout else sys.stdout):
        if form:
            print_objects([{"Works": works, "Checks": list(map(as_json, checks))}], form=form)
        else:
            print_report(checks, remark=remark)
    return int(not works)
