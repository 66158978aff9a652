"""Scripts see the values and exit codes that a release gave them. Additions need no change here.

The one file in ``outputs`` is from the previous release's own daemon and command, with one value
per line. To replace it, set ``LAST`` to that release and run this test with ``RECORD=VERSION``.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.lab.labs import clean_lab
from support.lab.releases import LAST, Release
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long]

RECORD = os.environ.get("RECORD", "")
OUTPUTS = Path(__file__).with_name("outputs")

SETUP = f"""
network create --attachable --subnet 10.9.0.0/24 --label b=grün --label a=1 blue
network create --subnet 10.8.0.0/24 Red
config create -l a=1 conf -
secret create -l a=1 key -
node update --label-add zone=a self
service create --name web --replicas-max-per-node 2 --constraint node.role==worker --network blue \
    --update-delay 10s --rollback-parallelism 2 --restart-delay 90s --limit-memory 64m -e A=1 -l a=1 \
    --health-cmd true --health-interval 2s --config conf --secret key \
    -p 8001:80 -p 8002:80 -p 9000-9001:90-91 -p 53:53/udp \
    --image docker.io/library/nginx:1@sha256:{"ab" * 32}
service create --name zero --replicas 0 --update-delay 0s -- true
service create --name job --mode replicated-job -- true
service create --name Each --mode global -p mode=host,published=7001,target=71 \
    -p mode=host,published=7002,target=72 -- sh -c 'echo hello; exec sleep 600'
process run -d --name box --network blue --ip 10.9.0.99 -l a=1 -p 7100:80 -- sleep 600
"""  # noqa: E501

COMMANDS = """
node ls --format json
node inspect self
node inspect -f '{{.CreatedAt}} {{.Spec.Labels}} {{.Spec.Role}} {{.ManagerStatus.Leader}}' self
node ps --format '{{.Name}} {{.DesiredState}}'
network ls --format json
network ls -q
network inspect Red
network inspect -f '{{.Created}} {{.IPAM.Config}} {{json .Labels.b}} {{len .Labels.b}}' blue
config ls --format json
config inspect conf
config inspect -f '{{.Spec.Data}} {{json .Spec.Data}} {{printf "%s" .Spec.Data}}' conf
secret ls --format json
secret inspect key
service ls --format json
service ls --format '{{title .Mode}} {{truncate .Name 2}} {{printf "%-5s|%q" .Name .Replicas}}'
service ls -q
service inspect web
service inspect job
service inspect -f '{{json .Spec.UpdateConfig}}' zero
service inspect -f '{{.CreatedAt}} {{.Spec.UpdateConfig.Delay}} {{.Spec.Mode}}' web
service inspect -f '{{.Spec.TaskTemplate.RestartPolicy.Delay}} {{index .Endpoint.Ports 0}}' web
service inspect -f '{{printf "%s %03d" .Spec.Mode.Replicated.Replicas 7}}' web
service ps --format json Each job
service ps --format '{{.Image}}' web
service ps -q job
service logs Each
process ps --format json -f name=box
endpoints --format json blue
join-token -q worker
process run --rm -- sh -c 'exit 3'
process run --rm -- /absent
process run --rm --network absent -- true
process exec box sh -c 'exit 4'
process exec absent true
process logs absent
process rm absent
service inspect absent
service inspect -f '{{.Absent}}' web
service rm absent
service scale web=many
service ls --absent
service rollback job
node inspect absent
node demote self
network create blue
network rm blue
secret rm key
init
absent
"""

SHAPES = (
    (r"\d{4}-\d\d-\d\d", "<date>"),
    (r"(?<![:\d])\d\d:\d\d:\d\d(\.\d+)?", "<time>"),
    (r"(?i)(less than a|about a|\d+) (second|minute)s?", "<age>"),
    (r"\b([0-9a-z]{12}|[0-9a-z]{25}|[0-9a-z]{50}|[0-9a-f]{64})\b", lambda id_: f"<{len(id_[0])}>"),
    (r'"0\.\d+\.\d+"', '"<release>"'),
)
"""What differs between two runs, and the placeholder that keeps its form."""

VARYING = re.compile(
    r"Version\.Index|TLSInfo|Description\.(Resources|Platform)|overswarm\.features"
)
"""Keys whose values depend on the run or the machine, or may grow; only their type is recorded."""


def shape(text):
    for pattern, placeholder in SHAPES:
        text = re.sub(pattern, placeholder, text)
    return text


def leaves(value, path):
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(item, f"{path}.{key}")
    else:
        yield f"{path} = {type(value).__name__ if VARYING.search(path) else json.dumps(value)}"


def observe(swarm):
    """Yield the exit code and the values of every command."""
    for command in COMMANDS.strip().splitlines():
        result = swarm(command)
        value = result.stdout.splitlines()
        if result.stdout.startswith("[\n"):
            value = json.loads(result.stdout)
        elif result.stdout.startswith("{"):
            value = list(map(json.loads, value))
        yield f"{command} | exit {result.returncode}"
        yield from (f"{command} | {shape(line)}" for line in leaves(value, ""))


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """Runs a command line on a manager that has the objects of ``SETUP``."""
    program, daemons = ("swarm",), nullcontext()
    if RECORD:
        release = Release.extract(LAST, tmp_path_factory.mktemp("release") / RECORD)
        program, daemons = (*release.python, "-m", "swarmctl.cli.main"), release.daemons()
    with clean_lab("outp") as lab, daemons:
        lab.up(managers=1, workers=0)

        def run(command):
            return lab.run("m1", *program, *shlex.split(command), stdin="hi")

        for command in SETUP.strip().splitlines():
            result = run(command)
            assert result.returncode == 0, result.stderr
        states = """service ps --format '{{index (split .CurrentState " ") 0}}' Each job web"""
        eventually(lambda: run(states).stdout, "Running\nComplete\nPending\n")
        eventually(lambda: run("service logs --raw Each").stdout, "hello\n")
        yield run


def test_values_and_exit_codes(swarm):
    observed = list(observe(swarm))
    (recorded,) = OUTPUTS.iterdir()
    if RECORD:
        recorded = recorded.rename(OUTPUTS / f"{RECORD}.txt")
        recorded.write_text("".join(f"{line}\n" for line in observed))
    values = dict(line.partition(" = ")[::2] for line in observed)
    changed = [
        f"{line}, but now {values.get(line.partition(' = ')[0], 'absent')}"
        for line in recorded.read_text().splitlines()
        if line not in observed
    ]
    assert not changed, "\n".join(changed)
