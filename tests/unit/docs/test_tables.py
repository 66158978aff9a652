"""The manual's tables of codes, fields and messages agree with the source."""

import ast
import json
import re

from support.manual import ROOT, example

from agent.dataplane.kernel.preflight import LIMITS
from agent.dataplane.plan.timeouts import UDP_SYSCTLS
from manager.scheduler import nodes
from swarm.api.overswarm.v1 import rollouts_pb2
from swarm.reports.flows import FlowFacts
from swarm.reports.migration import Code
from swarmctl.cli.networking import flows
from swarmctl.deploy.plan import Action
from swarmctl.diagnose.check import Check, Status
from swarmctl.diagnose.output import as_json
from swarmctl.warnings.policy import Fault

FAULTS = "reference/faults.md"


def rows(page, heading):
    """Return the cells of the table rows under a heading, including those of its subsections."""
    text = (ROOT / "docs" / page).read_text()
    start = re.search(rf"(?m)^(#+) {heading}$", text)
    section = re.split(rf"(?m)^#{{1,{len(start[1])}}} ", text[start.end() :])[0]
    return [row.split("|") for row in re.findall(r"(?m)^\| (.*)\|$(?!\n\|-)", section)]


def quoted(cell):
    return re.findall(r"`([^`]+)`", cell)


def listed(page, heading, column=0):
    return {name for row in rows(page, heading) for name in quoted(row[column])}


def syntax(pattern):
    """Yield all syntax nodes of the matching source files."""
    for file in ROOT.glob(pattern):
        yield from ast.walk(ast.parse(file.read_text()))


def strings(tree):
    constants = (node.value for node in tree if isinstance(node, ast.Constant))
    return {value for value in constants if isinstance(value, str)}


def literal_faults():
    """Yield the fault codes that are literal arguments of checks, or constants named FAULT."""
    for node in syntax("swarmctl/diagnose/**/*.py"):
        match node:
            case (
                ast.Call(func=ast.Name("failed" | "warning" | "note"), args=[_, _, _, code])
                | ast.keyword(arg="fault", value=code)
                | ast.AnnAssign(target=ast.Name("FAULT"), value=code)
            ):
                yield from strings(ast.walk(code)) - {""}


def test_migration_codes():
    assert listed(FAULTS, "Migration codes") == set(Code)


def test_fault_codes():
    documented = listed(FAULTS, "Fault codes") - set(Fault)
    in_checks = set(literal_faults())
    assert {"not-listening", "foreign-address"} <= in_checks
    assert in_checks - documented == set()
    assert documented - strings(syntax("swarmctl/diagnose/**/*.py")) == set()


def test_policy_codes():
    assert listed(FAULTS, "Policies") == set(Fault)


def test_fields_and_statuses_of_checks():
    check = Check(name="a", status=Status.OK, text="b", fault="c", fix="d", command="e")
    assert listed(FAULTS, "Checks") == set(as_json(check))
    assert listed(FAULTS, "Statuses") == set(Status)
    for shown in json.loads(example("doctor-json"))["Checks"]:
        assert as_json(Check(**{key.lower(): value for key, value in shown.items()})) == shown


def test_fields_of_the_diagnostic_commands():
    commands = [row for row in rows(FAULTS, "Output for scripts") if row[0].startswith("`swarm ")]
    source = [*syntax("swarmctl/cli/tools/diagnose.py"), *syntax("swarmctl/cli/*/policy_check.py")]
    keys = [key for node in source if isinstance(node, ast.Dict) for key in node.keys]
    assert {field for _, cell in commands for field in quoted(cell)} == strings(keys)


def test_fields_of_flows():
    assert listed(FAULTS, "Flows") == set(flows._row(FlowFacts(), "blue"))


def test_waits_of_rollout_reports():
    names = {name.removeprefix("WAIT_CAUSE_") for name in rollouts_pb2.WaitCause.keys()}  # noqa: SIM118
    assert listed(FAULTS, "Waits") == names


def test_actions_of_a_plan():
    assert listed("reference/compose.md", "The plan") == {*Action, "remove", "replace", "note"}


def test_placement_messages():
    constants = [value for name, value in vars(nodes).items() if name.isupper()]
    reasons = [value for value in constants if isinstance(value, str) and " " in value]
    documented = listed("reference/scheduler.md", "Placement", column=1) - {"Rejected"}
    assert {message.partition(":")[0] for message in documented} == {
        reason.format("N nodes").partition(":")[0] for reason in reasons
    }


def test_raised_sysctls():
    documented = {
        name.replace(".", "/"): int(value)
        for names, value in rows("operations/daemon.md", "Changes to the host")
        if value.strip().isdigit()
        for name in quoted(names)
    }
    assert documented == dict(LIMITS) | dict(UDP_SYSCTLS)


def test_metrics():
    released = re.findall(r"(?m)^metric (\w+)$", (ROOT / "tests/compat/surface.txt").read_text())
    documented = {name.removesuffix("_total") for name in listed("reference/metrics.md", "Metrics")}
    assert released
    assert {name.removesuffix("_total") for name in released} - documented == set()
