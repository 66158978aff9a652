"""Where ``swarm`` and ``docker`` have the same command, they show the same values of one swarm.

The commands and their flags come from the two command trees. The layout may differ, and ``swarm``
may show more.
"""

from __future__ import annotations

import functools
import json
import re
import shlex
import subprocess

import click
import pytest
from support.lab.labs import clean_lab
from support.waiting import eventually

from conformance import swarms
from swarmctl.cli.tree import swarm

pytestmark = [pytest.mark.long, pytest.mark.lab]

DIGEST = "@sha256:" + "a" * 64
CREATE = "service create --detach --no-resolve-image --name"
ONCE = "--restart-condition none"
SETUP = (
    "docker network create -d overlay --attachable --label b=2 --label a=1 blue",
    "docker network create -d overlay --internal --subnet 10.9.0.0/24 Red",
    "docker secret create --label a=1 key -",
    "docker config create --label a=1 --template-driver golang page -",
    # No node has an engine, so these tasks stay pending.
    (
        f"{CREATE} web10 --replicas 2 --replicas-max-per-node 2 --network blue --label a=1"
        " -p 8080-8082:80-82 -p 8090:90 -p 8091:90 -p 53:53/udp -p mode=host,target=80"
        " --secret key --config page --limit-memory 10m --reserve-cpu 0.5 --env A=é --user 7"
        " --mount type=tmpfs,target=/tmp --update-delay 1h2m0.5s --health-interval 1500us"
        f" --constraint node.role==worker --placement-pref spread=node.labels.a nginx:1{DIGEST}"
    ),
    f"{CREATE} web9 --mode replicated-job --replicas 2 busybox{DIGEST}",
    "swarm service create --name idle --replicas 0 -- true",  # only CHANGES uses it
    "swarm service create --name Zed --replicas 0 --image docker.io/library/busybox:1",
    (
        "swarm service create --name talk --mode global -p mode=host,published=81,target=81"
        " -p mode=host,published=82,target=82 --network blue -- sh -c 'echo hello; exec sleep 900'"
    ),
    f"swarm service create --name done --mode global-job {ONCE} -- true",
    (
        "swarm service create --name fail --restart-max-attempts 1 --restart-delay 0s "
        "-- sh -c 'exit 3'"
    ),
)
SERVICES = "web10 web9 Zed talk done fail"
SETTLED = [
    *("Complete/Complete", "Complete/Pending", "Complete/Pending"),
    *("Running/Pending", "Running/Pending", "Running/Running"),
    *("Shutdown/Failed", "Shutdown/Failed"),
]
"""The desired and current states of all tasks, once they no longer change."""

LISTS = {
    "config ls": ("", "name=pa", "label=a=1"),
    "network ls": ("", "name=lu", "label=a", "driver=overlay"),
    "node ls": ("", "role=worker", "name=m"),
    "node ps": ("", "desired-state=shutdown", "name=talk"),
    "secret ls": ("", "name=k", "label=b"),
    "service ls": ("", "name=web", "mode=global", "label=a=1"),
    "service ps": (SERVICES, "desired-state=running", "name=web10.1", "node=m1"),
}
"""The arguments, and then some filters."""
OBJECTS = {
    "config inspect": "page",
    "network inspect": "blue Red",
    "node inspect": "self",
    "secret inspect": "key",
    "service inspect": SERVICES,
}
TEXTS = (
    "service logs talk",
    "service logs --timestamps --no-trunc talk",
    "service logs --raw talk",
    "join-token worker",
    "join-token --quiet manager",
    "ca",
)
CHANGES = (
    "network create --driver overlay --label made=yes one",
    "network create --driver overlay --label made=yes two",
    "network rm one",
    "network prune --force --filter label=made",
    "secret create one -",
    "secret rm one",
    "config create one -",
    "config rm one",
    "service scale --detach idle=0",
    "service update --detach --label-add a=b idle",
    "service rollback --detach idle",
    "node update --label-add a=b m1",
    "node promote m1",
    "update --task-history-limit 5",
    "unlock-key --quiet",
    "node demote m1",
    "node rm m1",
    "service rm none",
)
"""They leave the swarm as it was, so each program can run them. The last four fail."""
NOT_COMPARED = {
    "service create": "takes the image as an option; prints only an id",
    "stack": "runs docker",
    **dict.fromkeys(("image ls", "image push", "image rm"), "work on the managers' images"),
    "info": "describes our daemon, not an engine",
    **dict.fromkeys(("init", "join", "leave", "unlock"), "print only advice for the same program"),
    **dict.fromkeys(
        ("network connect", "network disconnect"),
        "work on our own containers, not on those of an engine",
    ),
}

_AGE = re.compile(r"(less than a second|\d+ (seconds?|minutes)|about a minute) ago", re.IGNORECASE)


@pytest.fixture(scope="module", autouse=True)
def _current_client():
    if swarms.major_version("docker") != swarms.CLIENT:
        pytest.skip(swarms.NEEDS_ENGINES)


@functools.cache
def docker_help(*words):
    return subprocess.run(
        ["docker", *words, "--help"], capture_output=True, text=True, check=True
    ).stdout


def docker_has(words):
    return all(
        re.search(rf"^  {word}\*? +[A-Z]", docker_help(*words[:place]), re.MULTILINE)
        for place, word in enumerate(words)
    )


def our_commands(command=swarm, words=()):
    if not isinstance(command, click.Group):
        return {" ".join(words): command}
    context = click.Context(command)
    return {
        name: leaf
        for word in command.list_commands(context)
        for name, leaf in our_commands(command.get_command(context, word), (*words, word)).items()
    }


def shared_switches(name):
    """Return the flags without a value that both programs have for a command."""
    flags = (option.opts[-1] for option in our_commands()[name].params if option.opts[0][0] == "-")
    return [flag for flag in flags if re.search(rf"{flag}  ", docker_help(*name.split()))]


class Both:
    """Runs a command line with each of the programs."""

    def __init__(self, run):
        self._run = run

    def one(self, line):
        result = self._run(*shlex.split(line))
        assert result.returncode == 0, f"{line}: {result.stderr}"
        return _AGE.sub("AGE", result.stdout)

    def outputs(self, line):
        group = "swarm " if docker_has(("swarm", line.split()[0])) else ""
        return self.one(f"docker {group}{line}"), self.one(f"swarm {line}")

    def attempt(self, program, line):
        """Return whether a command succeeds, and its output without ids."""
        group = ("swarm",) if program == "docker" and docker_has(("swarm", line.split()[0])) else ()
        result = self._run(program, *group, *shlex.split(line))
        return line, result.returncode == 0, re.sub(r"\b\w{25}\b", "ID", result.stdout)


@pytest.fixture(scope="module")
def both():
    with clean_lab("same") as lab:
        lab.up(managers=1, workers=0)
        both = Both(lambda *words: lab.run("m1", *words, stdin="text"))
        for line in SETUP:
            both.one(f"docker {line}" if line.startswith("service") else line)
        states = "docker service ps --format {{.DesiredState}}/{{.CurrentState}} " + SERVICES
        eventually(lambda: sorted(both.one(states).split()[::2]), SETTLED)
        eventually(lambda: both.one("docker service logs --raw talk"), "hello\n")
        yield both


def cells(table):
    return [re.split(r"\s{2,}", line.strip()) for line in table.splitlines()]


def part(ours, theirs):
    """Return what Docker shows, too."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return {key: part(ours[key], theirs[key]) for key in theirs if key in ours}
    if isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        return list(map(part, ours, theirs))
    return ours


def test_every_shared_command_is_compared():
    ours = our_commands()
    shared = {
        name for name in ours if docker_has(name.split()) or docker_has(["swarm", *name.split()])
    }
    lines = (*LISTS, *OBJECTS, *TEXTS, *CHANGES, *NOT_COMPARED)
    covered = {name for name in ours for line in lines if f"{line} ".startswith(f"{name} ")}
    assert covered == shared


@pytest.mark.parametrize("name", LISTS)
def test_lists(both, name):
    arguments, *filters = LISTS[name]
    theirs, ours = (
        [json.loads(line) for line in output.splitlines()]
        for output in both.outputs(f"{name} --format json {arguments}")
    )
    assert theirs
    assert part(ours, theirs) == theirs
    columns = [f"{{{{upper .{key}}}}}" for key in theirs[0] if key != "Self"]  # it has no heading
    columns += ['{{.Label "a"}}'] if "Labels" in theirs[0] else []
    table = shlex.quote("table " + r"\t".join(columns))
    options = ["", f"--format {table}", *shared_switches(name), *(f"-f {each}" for each in filters)]
    assert "--quiet" in options
    for option in options:
        theirs, ours = both.outputs(f"{name} {option} {arguments}")
        assert cells(ours) == cells(theirs), option


def paths(value, path=()):
    """Yield the keys that lead to each part of an object, with that part."""
    for key, item in value.items():
        if key.isidentifier() and key != "ProcessSpec":  # Docker's types lack our addition
            yield (*path, key), item
            if isinstance(item, dict) and key != "Containers":  # their ids are random
                yield from paths(item, (*path, key))


def is_plain(value):
    """Return whether Go prints a value without the addresses of pointers."""
    items = value if isinstance(value, list) else [value]
    return not any(isinstance(item, dict) for item in items)


@pytest.mark.parametrize("name", OBJECTS)
def test_objects(both, name):
    theirs, ours = map(json.loads, both.outputs(f"{name} {OBJECTS[name]}"))
    if name == "network inspect":  # The address usage needs --verbose.
        verbose = json.loads(both.one(f"swarm {name} --verbose {OBJECTS[name]}"))
        for network, details in zip(ours, verbose, strict=True):
            network["Status"] = details["Status"]
    assert part(ours, theirs) == theirs
    # A field that one object has is also asked of those whose JSON omits it.
    found = [dict(paths(each)) for each in theirs]
    every = {path: value for each in found for path, value in each.items()}
    printable = {"Labels", "Options", "VirtualIPs", "Ports", "Version"}
    for argument, own in zip(OBJECTS[name].split(), found, strict=True):
        fields = [
            "." + ".".join(path).replace("Id", "ID")
            for path, value in every.items()
            if (len(path) == 1 or isinstance(own.get(path[:-1]), dict))
            and (is_plain(value) or path not in own or path[-1] in printable)
        ]
        form = "".join(f"{field} {{{{{field}}}}} {{{{json {field}}}}}\n" for field in fields)
        shown, our_text = both.outputs(f"{name} --format {shlex.quote(form)} {argument}")
        assert our_text.splitlines() == shown.splitlines()


@pytest.mark.parametrize("name", [name for name in OBJECTS if name != "network inspect"])
def test_pretty_objects(both, name):
    theirs, ours = (
        {
            key.lower(): value.strip().lower()
            for key, value in re.findall(r"^ ?(\w[\w ]*):[ \t]+(\S.*)", output, re.MULTILINE)[::-1]
        }
        for output in both.outputs(f"{name} --pretty {OBJECTS[name].split()[0]}")
    )
    common = (theirs.keys() & ours.keys()) - {"networks"}  # we show names in place of ids
    assert len(common) >= 4
    assert {key: ours[key] for key in common} == {key: theirs[key] for key in common}


@pytest.mark.parametrize("line", TEXTS)
def test_texts(both, line):
    theirs, ours = both.outputs(line)
    assert ours.split() == theirs.replace("docker swarm", "swarm").split() != []


def test_changes(both):
    theirs, ours = ([both.attempt(name, line) for line in CHANGES] for name in ("docker", "swarm"))
    assert ours == theirs
    assert [line for line, is_done, _ in ours if not is_done] == list(CHANGES[-4:])
