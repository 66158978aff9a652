"""The daily commands of ``swarm compose`` on two nodes, beside the real Compose on one."""

from __future__ import annotations

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import click
import pytest
from support.waiting import eventually

from swarmctl.cli.compose.alternatives import instead_of_command, instead_of_flag
from swarmctl.cli.compose.group import compose

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

COMMON = """
x-busybox: &busybox
  {image: busybox, pull_policy: never, init: true, restart: always, stop_grace_period: 1s}
x-quick: &quick {update_config: {monitor: 100ms, parallelism: 0}}
"""
WEEK = f"""{COMMON}
services:
  db:
    <<: *busybox
    command: sh -c 'echo db is up; echo a warning >&2; exec httpd -f -h /etc'
    healthcheck: {{test: [CMD, wget, -qO-, "http://127.0.0.1/hostname"], interval: 300ms}}
    volumes: ["data:/data"]
    deploy: {{<<: *quick, placement: {{constraints: [node.hostname==w1]}}}}
  web:
    <<: *busybox
    command: sh -c 'echo web $$VERSION is up; exec httpd -f -h /etc'
    environment: {{VERSION: "${{VERSION:-1}}"}}
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy: {{<<: *quick, replicas: 2}}
volumes: {{data: {{}}}}
"""
STATES = "compose ps --format '{{.Name}} {{.Project}} {{.Service}} {{.State}} {{.Health}}'"
FIELDS = "jq '{Name, Service, State, Health, ExitCode}'"
UNTIL_WEB_LISTENS = (  # Compose's restart returns before the program has logged anything.
    "compose exec -T --index 1 web busybox timeout 60"
    " sh -c 'until wget -qO /dev/null http://127.0.0.1/hostname; do sleep 0.1; done'"
)
PAD_TO_WEB = "sed 's/^db-1  |/db-1   |/'"
DAYS = [
    "compose ps -q",
    "compose up -d --build --wait >&2",
    STATES,
    f"compose ps --format json db | {FIELDS}",
    "compose ps --services",
    "compose ps -q web | wc -L",
    "compose ps --status exited -q",
    "compose ps absent",
    "compose ps --absent",
    "compose ls --format json --filter name=^$PROJECT | jq '.[] | {Name, Status}'",
    "compose logs | sort",
    "compose logs --no-log-prefix --tail 1 --index 2 web",
    "compose logs -t web | sed -E 's/[0-9]/0/g'",
    "compose logs --until 1h",
    "compose logs absent",
    "echo saved | compose exec -T db sh -c 'cat > /data/file'",
    "compose exec -e A=b -w /tmp -u 7 --index 2 web sh -c 'echo $A $PWD $(id -u); exit 3'",
    "compose exec --index 3 web true",
    "compose exec absent true",
    "compose run --rm --no-deps -e A=b web sh -c 'echo $A $VERSION; exit 4'",
    "compose run --rm absent true",
    "VERSION=2 compose up --wait >&2",
    "cd / && compose -p $PROJECT exec web printenv VERSION",
    "cd / && COMPOSE_PROJECT_NAME=$PROJECT compose ps --services",
    "cd / && compose -f $OLDPWD/compose.yaml ps --services",
    "cd / && compose ps",
    "compose stats --no-stream --format json | wc -l",
    f"compose restart web >&2 && {UNTIL_WEB_LISTENS}",
    "compose logs --no-log-prefix --index 1 web | grep -c 'web 2'",
    "compose restart absent",
    "compose stop web >&2",
    STATES,
    "compose stop >&2",
    "compose ps -q",
    "compose ps --status exited --services",
    "compose ls -a --format json --filter name=^$PROJECT | jq '.[].Status'",
    "compose ls -q --filter name=^$PROJECT",
    "compose exec db true",
    "compose start --wait >&2",
    STATES,
    "compose down >&2",
    "compose ps -aq",
    "compose start",
    "compose up --wait >&2 && compose exec db cat /data/file",
    "compose down -v >&2",
    "compose up --wait >&2 && compose exec db cat /data/file",
    "compose down -v >&2",
    "compose ls -aq --filter name=^$PROJECT",
]
"""Shell commands whose output and exit status must be the same with both programs."""

TALKERS = f"""{COMMON}
services:
  a: &talker
    <<: *busybox
    command: sh -c 'echo first $$VERSION; while sleep 0.2; do echo tick; done'
    environment: {{VERSION: $VERSION}}
    deploy: {{<<: *quick, placement: {{constraints: [node.hostname==w1]}}}}
  b:
    <<: *talker
    tty: true
    environment: {{VERSION: "1"}}
    ports: ["8091:80"]
    deploy: {{<<: *quick, placement: {{constraints: [node.hostname==m1]}}}}
  c: {{<<: *talker, profiles: [later]}}
"""


class Project:
    """Runs shell commands on the manager, where ``compose`` is one of the two programs."""

    def __init__(self, hosts, directory, content, program="swarm compose"):
        self._lab = hosts.lab
        self.name = directory.name
        directory.mkdir()
        (directory / "compose.yaml").write_text(content)
        self._preamble = (
            f'set -o pipefail; compose() {{ {program} "$@"; }}; PROJECT={self.name}; cd {directory}'
        )

    def run(self, command):
        result = self._lab.run(
            "m1", "bash", "-c", f"{self._preamble}; {command}", stdin="", timeout=90
        )
        print(f"{self.name}$ {command}\n{result.stdout}{result.stderr}")  # noqa: T201
        return result

    def __call__(self, command, status=0):
        result = self.run(command)
        assert result.returncode == status
        return result.stdout + result.stderr

    def results(self, commands):
        return [
            (
                command.replace(" --yes", "").replace(f" | {PAD_TO_WEB}", ""),
                result.returncode,
                result.stdout.replace(self.name, "PROJECT"),
            )
            for command, result in zip(commands, map(self.run, commands), strict=True)
        ]


@pytest.mark.release
def test_a_week_has_the_same_results_as_under_compose(docker_cluster, tmp_path):
    engine = f"DOCKER_HOST=unix://{docker_cluster.engines['m1'].socket}"
    theirs = Project(docker_cluster, tmp_path / "theirs", WEEK, f"{engine} docker-compose")
    ours = Project(docker_cluster, tmp_path / "ours", WEEK)
    with_yes = [command.replace("down -v", "down -v --yes") for command in DAYS]
    # Compose pads a prefix to the longest name so far, and reads the containers concurrently.
    padded = [command.replace("logs | sort", f"logs | {PAD_TO_WEB} | sort") for command in DAYS]
    with ThreadPoolExecutor() as pool:
        expected, actual = pool.map(Project.results, (theirs, ours), (padded, with_yes))
    assert actual == expected
    assert expected[DAYS.index(STATES)][2].count(" running") == 3


def test_logs_releases_and_hints_through_a_deployment(docker_cluster, tmp_path):
    sh = Project(docker_cluster, tmp_path / "talk", TALKERS)
    assert "swarm compose logs -f" in sh("VERSION=1 compose up")
    followed = tmp_path / "followed"
    with ThreadPoolExecutor() as pool:
        follower = pool.submit(sh, f"compose logs -f --tail 0 > {followed}")
        try:
            eventually(lambda: followed.exists() and "b-1  | tick" in followed.read_text(), True)
            sh("VERSION=2 compose --profile later up -d")
            firsts = ["a-1  | first 2", "c-1  | first 2"]
            eventually(lambda: sorted(re.findall(".*first.*", followed.read_text())), firsts)
            _check_listings(sh)
            _check_advice(sh)
        finally:
            sh("compose --profile later down")
        follower.result()


def _check_listings(sh):
    lines = [line.split() for line in sh("compose logs -t a b").splitlines()]
    assert {line[0] for line in lines} == {"a-1", "b-1"}
    assert [line[2] for line in lines] == sorted(line[2] for line in lines)
    assert sh("compose --ansi always logs -n 1 b").startswith("\x1b[36mb-1  | \x1b[0mtick")

    rows = list(map(json.loads, sh("compose ps -a --format json").splitlines()))
    assert [(row["Replica"], row["Node"], row["State"], row["Release"]) for row in rows] == [
        ("a-1", "w1", "running", "2"),
        ("a-1", "w1", "exited", "1"),
        ("b-1", "m1", "running", "1"),
        ("c-1", "w1", "running", "2"),
    ]
    assert re.search(r"b-1 +m1 +Up .* 1 +\*:8091->80/tcp", sh("compose ps"))
    sh("compose stop c")
    assert re.search(r"(?m)^c +Stopped$", sh("compose ps"))
    assert re.search(r"c-1 +w1 +Exited .* \(stopped\)", sh("compose ps -a"))


def _check_advice(sh):
    def completions(line):
        words = f"COMP_WORDS='{line} ' COMP_CWORD={len(line.split())}"
        return re.findall("plain,(.*)", sh(f"{words} _SWARM_COMPLETE=bash_complete swarm"))

    assert completions("swarm compose -p") == ["talk"]
    assert completions("swarm compose logs b") == ["a", "c"]
    assert completions("swarm compose -p talk rollback") == ["1", "2"]

    for command, status in {"ps a": 1, "logs talk_a": 1, "exec a true": 125, "stop a": 1}.items():
        hint = f"use 'swarm compose -p talk {command.split()[0]} a'"
        assert hint in sh(f"swarm process {command}", status)
    assert "use 'swarm compose -p talk run a'" in sh("swarm process run --rm a || true")
    assert "service" not in sh("swarm process logs absent", 1)


def test_every_command_and_flag_of_compose_works_or_has_an_alternative():
    def listed(pattern, *words):
        text = subprocess.check_output(["docker-compose", *words, "--help"], text=True)
        return [name for match in re.finditer(pattern, text) for name in match.groups() if name]

    context = click.Context(compose)
    names = listed(r"(?m)^  ([a-z]+)  ")
    assert "logs" in names
    ours = {name: compose.get_command(context, name) for name in names}
    missing = [name for name in names if not ours[name] and not instead_of_command(name)]
    for name, command in {"compose": compose, **ours}.items():
        if command:
            known = {word for parameter in command.params for word in parameter.opts}
            flags = listed(r"(?m)^  (?:(-\w), |    )(--[\w-]+)", *[name] * (name in ours))
            missing += [
                (name, it) for it in flags if it not in known and not instead_of_flag(name, it)
            ]
    assert missing == []
