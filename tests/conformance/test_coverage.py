"""The scenarios leave nothing out.

The lists come from the docker command and the protos, so they cannot go stale.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from conformance import outcomes, swarms
from conformance.numeric_fields import SPECS, numeric_paths
from conformance.scenario import load_all
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.json_fields import FORMS

SCENARIOS = load_all()
STEPS = [step for scenario in SCENARIOS for step in scenario.steps]
COMPOSE_PAGE = Path(__file__).parents[2] / "docs/reference/compose.md"

NOT_IN_JSON = {
    "Annotations.indices",
    "ClusterSpec.acceptance_policy",
    "ContainerSpec.pull_options",  # a header; tests/interop/test_images.py has a registry
    "IPAMConfig.family",
    "NetworkAttachmentConfig.addresses",
    "TaskSpec.attachment",
    "TaskSpec.generic",
    "TaskSpec.resource_references",
}
"""Fields that the docker command cannot set."""


@pytest.fixture
def docker(tmp_path):
    """Runs the docker command without an engine; it then shows all its flags."""
    if swarms.major_version("docker") != swarms.CLIENT:
        pytest.skip(swarms.NEEDS_ENGINES)
    environment = {
        **os.environ,
        "DOCKER_HOST": f"unix://{tmp_path}/none",
        "DOCKER_CONFIG": str(tmp_path),
    }

    def run(*words):
        command = ["docker", *words]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True
        ).stdout

    return run


def uses(group, command):
    """Return the words that steps pass to a command, themselves or through a function."""
    pattern = rf"\b{group} {command}(?![\w-])"
    calls = []
    for scenario in SCENARIOS:
        script = "\n".join(step.command for step in scenario.steps).replace("\\\n", " ")
        script = re.sub(r"'[^'\n]*'", "TEXT", script)
        names = {command} if group == "service" and command in {"create", "update"} else set()
        functions = re.findall(r"^(\w+)\(\) (.*)", script, re.MULTILINE)
        names |= {name for name, body in functions if re.search(pattern, body)}
        starts = "|".join([pattern, *(rf"(?:^|; |do ){name} " for name in names)])
        calls += re.findall(rf"(?:{starts})(?:\$\([^)\n]*\)|[^;|&)\n])*", script, re.MULTILINE)
    return "\n".join(calls)


def test_every_command_really_runs():
    broken = "unknown flag|unknown command|command not found|requires API version|gave up|not run:"
    assert not [step.command for step in STEPS if re.search(broken, "\n".join(step.expected))]


@pytest.mark.long
@pytest.mark.parametrize(
    "group", ["service", "network", "node", "stack", "secret", "config", "swarm"]
)
def test_every_command_and_flag_is_used(docker, group):
    commands = re.findall(
        r"^  (\w[\w-]*) ", docker(group, "--help").partition("Commands:")[2], re.MULTILINE
    )
    assert len(commands) > 3
    missing = []
    for command in commands:
        text = uses(group, command)
        flags = set(
            re.findall(
                r"^ {2,6}(?:-\w, )?(--[\w-]+)", docker(group, command, "--help"), re.MULTILINE
            )
        )
        unused = flags - set(re.findall(r"--[\w-]+", text))
        if unused or not text:
            missing.append(" ".join([group, command, *sorted(unused)]))
    assert not missing


def keys_of(schema):
    if isinstance(schema, dict):
        yield from schema.get("properties", ())
    for part in schema.values() if isinstance(schema, dict) else schema:
        if isinstance(part, dict | list):
            yield from keys_of(part)


@pytest.mark.long
@pytest.mark.usefixtures("docker")
def test_every_key_of_a_stack_file_is_used():
    program = Path(shutil.which("docker")).read_bytes().decode("latin-1")
    starts = re.finditer(r'\{\s*"\$schema": "[^"]*",\s*"id": "config_schema_v3', program)
    schemas = [json.JSONDecoder().raw_decode(program, found.start())[0] for found in starts]
    assert schemas
    files = "\n".join(step.command for step in STEPS if "services:" in step.command)
    assert not set(keys_of(schemas)) - set(re.findall(r"([\w-]+):", files))
    definitions = [schema["definitions"] for schema in schemas]
    keys = {
        key
        for definition in definitions
        for part in ("service", "deployment")
        for key in definition[part]["properties"]
    }
    assert not keys - set(re.findall(r"`(\w+)", COMPOSE_PAGE.read_text()))


def test_the_manual_says_which_keys_a_deployment_keeps():
    """The scenario shows what the spec has of each of these two services."""
    (stack,) = (step.command for step in STEPS if "\n  dropped:\n" in step.command)

    def deployed(service):
        body = re.search(rf"\n  {service}:\n((?:    .*\n)+)", stack)[1]
        return set(re.findall(r"(?m)^ {4,6}(\w+):", body)) - {"image", "deploy"}

    def documented(heading, column):
        section = COMPOSE_PAGE.read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
        cells = [row.split("|")[column] for row in section.splitlines() if row.startswith("|")]
        return set(re.findall(r"`(\w+)`", " ".join(cells)))

    assert documented("Ignored", 1) == deployed("dropped")
    assert deployed("all") - documented("Supported", 2) == {"credential_spec", "isolation"}
    assert not documented("Supported", 2) & deployed("dropped")


def inner_message(field):
    inner = field.message_type
    is_ours = inner and inner.file.package == field.containing_type.file.package
    return inner if is_ours and inner.fields and not inner.GetOptions().map_entry else None


def fields_of(message, refused=()):
    for field in message.fields:
        name = f"{message.name}.{field.name}"
        if name not in NOT_IN_JSON:
            yield name, field
            if (inner := inner_message(field)) and name not in refused:
                yield from fields_of(inner, refused)


def fields_of_specs(refused=()):
    specs = ("ServiceSpec", "NetworkSpec", "SecretSpec", "ConfigSpec", "ClusterSpec")
    messages = (getattr(specs_pb2, spec).DESCRIPTOR for spec in specs)
    return dict(pair for message in messages for pair in fields_of(message, refused))


def test_every_field_has_a_claim():
    """A message that only one field has is covered by the claims for its own fields."""
    claims = [claim for step in STEPS for claim in step.claims]
    claimed = {claim.field for claim in claims}
    assert not claimed - fields_of_specs().keys(), "these fields do not exist"
    fields = fields_of_specs({claim.field for claim in claims if claim.kind == "refuses"})
    users = Counter(map(inner_message, fields.values()))
    wanted = {
        name
        for name, field in fields.items()
        if not inner_message(field) or users[inner_message(field)] > 1
    }
    assert not wanted - claimed


def test_every_number_is_tried_as_zero_and_as_absent():
    """The behaviour steps must name each number; the JSON steps get theirs from the protos."""
    (scenario,) = (each for each in SCENARIOS if each.path.stem == "zeros")
    named = set()
    for step in scenario.steps:
        for words in re.findall(r"\bpair [^;\n]*", step.command.replace("\\\n", " ")):
            for word in words.split():
                start, _, endings = word.removesuffix("}").partition("{")
                named |= {start + ending for ending in endings.split(",")}
    assert not {path for spec in SPECS for path in numeric_paths(spec)} - named


def json_key(name):
    message, _, field = name.partition(".")
    renamed = re.search(rf"(\w+)={field}\b", FORMS[message])
    return f'"{renamed[1] if renamed else field.replace("_", "")}"'


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.path.stem)
def test_a_claimed_field_is_set_and_has_its_own_evidence(scenario):
    fields, script = fields_of_specs(), ""
    for step in scenario.steps:
        script += f"{step.command.lower()}\n"
        for claim in step.claims:
            assert (claim.setter or json_key(claim.field)).lower() in script, claim
            assert claim.evidence, claim
            assert claim.evidence in "\n".join(step.expected), claim
        shown = [each.evidence for each in step.claims if not inner_message(fields[each.field])]
        assert len(set(shown)) == len(shown), step.command


def test_the_differences_are_exactly_the_documented_ones():
    steps = [step for step in STEPS if step.topic]
    assert not [step.command for step in steps if step.docker == step.overswarm]
    assert {step.topic for step in steps} == outcomes.documented("scenarios")


def test_no_difference_has_two_rows():
    counts = Counter(outcomes.first_column(outcomes.all_differences()))
    assert [topic for topic, count in counts.items() if count > 1] == []
