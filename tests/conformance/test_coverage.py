"""The scenarios leave nothing out. The lists come from the docker command and the protos, so they cannot go stale."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from conformance import swarms
from conformance.scenario import load_all
from swarm.api.docker.swarmkit import specs_pb2

STEPS = [step for scenario in load_all() for step in scenario.steps]
DOCUMENT = Path(__file__).parents[2] / "docs/docker-swarm.md"

NEWEST_CLIENT = 28
"""The scenarios cover the flags and keys of the docker command up to this version."""

KUBERNETES = {"--kubeconfig", "--namespace", "--all-namespaces", "--orchestrator"}
"""Flags of "docker stack" in version 20.10 that do not concern swarms."""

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
    if shutil.which(swarms.client()) is None:
        pytest.skip("no docker command: run deploy/packages.sh engine")
    if swarms.client_version() > NEWEST_CLIENT:
        pytest.skip(f"the scenarios cover the docker command up to version {NEWEST_CLIENT}")
    environment = {
        **os.environ,
        "DOCKER_HOST": f"unix://{tmp_path}/none",
        "DOCKER_CONFIG": str(tmp_path),
    }

    def run(*words):
        command = [swarms.client(), *words]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True
        ).stdout

    return run


def uses(group, command):
    """Return the text of the steps that run a command, themselves or through a function."""
    pattern = rf"\b{group} {command}(?![\w-])"
    names = {command} if group == "service" and command in {"create", "update"} else set()
    names |= {
        name
        for step in STEPS
        for name, body in re.findall(r"^(\w+)\(\) (.*)", step.command)
        if re.search(pattern, body)
    }
    pattern += "".join(rf"|(^|; ){name} " for name in names)
    return "\n".join(step.command for step in STEPS if re.search(pattern, step.command))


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
        unused = flags - KUBERNETES - set(re.findall(r"--[\w-]+", text))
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
    program = Path(shutil.which(swarms.client())).read_bytes().decode("latin-1")
    starts = re.finditer(r'\{\s*"\$schema": "[^"]*",\s*"id": "config_schema_v3', program)
    schemas = [json.JSONDecoder().raw_decode(program, found.start())[0] for found in starts]
    if not schemas:
        pytest.skip("this docker command has the schemas of stack files only in compressed form")
    files = "\n".join(step.command for step in STEPS if "services:" in step.command)
    assert not set(keys_of(schemas)) - set(re.findall(r"([\w-]+):", files))


def fields_of(message):
    for field in message.fields:
        name, inner = f"{message.name}.{field.name}", field.message_type
        if name not in NOT_IN_JSON:
            yield name
            if inner and inner.file.package == message.file.package:
                yield from () if inner.GetOptions().map_entry else fields_of(inner)


def test_every_field_takes_effect_or_is_refused():
    specs = ("ServiceSpec", "NetworkSpec", "SecretSpec", "ConfigSpec", "ClusterSpec")
    fields = {name for spec in specs for name in fields_of(getattr(specs_pb2, spec).DESCRIPTOR)}
    covered = {name for step in STEPS for name in step.covers}
    whole = {name: f"{name.partition('.')[0]}.*" for name in fields}
    assert not covered - fields - set(whole.values()), "these fields do not exist"
    assert not {name for name in fields if not {name, whole[name]} & covered}


def test_every_difference_is_real_and_documented():
    section = DOCUMENT.read_text().partition("## What is different\n")[2].partition("\n## ")[0]
    topics = set(re.findall(r"^\| (.+?) \|", section, re.MULTILINE))
    steps = [step for step in STEPS if step.topic]
    assert not [step.command for step in steps if step.docker == step.overswarm != []]
    assert not {step.topic for step in steps} - topics
