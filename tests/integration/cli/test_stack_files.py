"""What the real docker command makes of stack files whose ports have host addresses."""

import io
import os
import sys

import pytest

from swarm.errors import InvalidArgumentError
from swarmctl.cli.docker_command import find_docker
from swarmctl.cli.services.stack_deploy import Arguments, parse
from swarmctl.deploy.ports import port_key
from swarmctl.policy.dry_run import read_stack
from swarmctl.stack_files.files import StackFiles

LOCAL = "127.0.0.1"
PUBLISH = "overswarm.publish."
AWKWARD = """
version: "3.8"
x-base: &base {image: other, deploy: {labels: [team=a], replicas: 010}, ports: ["ADDRESS81:80"]}
x-again: &text first
services:
  db:
    <<: [{image: db, init: true}, *base]
    command:\t[a:b, '$$HOME', "${VALUE}", &text "tab\\tü😀", *text, !!str 1]\t
    env_file: variables
    environment:
      TIME: 22:22
      QUOTED: '010'
      EMPTY:
      FOLDED: >
        one
        two

          three
    networks: {default: }
    volumes: ["./data:/data", "EXTRA:/extra"]
  web: {<<: *base, ports: [82:80]}
"""


def stack_file(ports, rest=""):
    return f'version: "3.8"\nservices:\n  db: {{image: db, ports: {ports}, {rest}}}\n'


def read(*names):
    environment = {**os.environ, "VALUE": f"{LOCAL}:81"}
    return StackFiles(find_docker(), names, environment).specs("shop").services


def addresses(spec):
    labels = spec.annotations.labels
    return sorted((key, labels.get(PUBLISH + key)) for key in map(port_key, spec.endpoint.ports))


@pytest.fixture
def write(tmp_path):
    def write_files(*texts):
        for index, text in enumerate(texts):
            (tmp_path / f"{index}.yml").write_text(text)
        return [str(tmp_path / f"{index}.yml") for index in range(len(texts))]

    return write_files


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (['["127.0.0.1:81:80", 82:80]'], {"81/tcp": LOCAL, "82/tcp": None}),
        (['["[::1]:81-82:91-92/udp"]'], {"81/udp": "::1", "82/udp": "::1"}),
        (['["::1:81:80", "10.0.0.1:81:80/tcp"]'], {"81/tcp": "10.0.0.1, ::1"}),
        (['["127.0.0.1::80", "0.0.0.0:81:80"]'], {"80/tcp": LOCAL, "81/tcp": None}),
        (['["${VALUE}:80", "${UNSET:-10.0.0.1}:82:80"]'], {"81/tcp": LOCAL, "82/tcp": "10.0.0.1"}),
        (["[{host_ip: 127.0.0.1, target: 80, published: 81, mode: host}]"], {"81/tcp": LOCAL}),
        (["[{host_ip: 0.0.0.0, target: 80, published: 81}]"], {"81/tcp": None}),
        (['["81:80"]', '["127.0.0.1:81:80"]'], {"81/tcp": LOCAL}),
        (['["127.0.0.1:81:80"]', '["81:80"]'], {"81/tcp": None}),
        (['["127.0.0.1:81:80"]', '["[::1]:82:80"]'], {"81/tcp": LOCAL, "82/tcp": "::1"}),
    ],
)
def test_a_port_keeps_its_addresses(write, files, expected):
    spec = read(*write(*map(stack_file, files)))["shop_db"]
    assert addresses(spec) == sorted(expected.items())


@pytest.mark.parametrize(
    ("labels", "address"),
    [(f"[{PUBLISH}81=::1]", None), (f"{{{PUBLISH}81/tcp: '::1'}}", "::1"), ("{a: b}", LOCAL)],
)
def test_a_label_for_the_port_comes_first(write, labels, address):
    file = stack_file('["127.0.0.1:81:80"]', f"deploy: {{labels: {labels}}}")
    assert addresses(read(*write(file))["shop_db"]) == [("81/tcp", address)]


def test_standard_input_and_pipes(monkeypatch):
    first = stack_file('["127.0.0.1:81:80"]').encode()
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(first)))
    source, sink = os.pipe()
    with os.fdopen(source, "rb"):
        with os.fdopen(sink, "w") as pipe:
            pipe.write(stack_file('["82:80"]'))
        spec = read("-", f"/dev/fd/{source}")["shop_db"]
    assert addresses(spec) == [("81/tcp", LOCAL), ("82/tcp", None)]


@pytest.mark.parametrize(("extra", "directory"), [("/srv", "link"), ("${PWD}", "real")])
def test_nothing_else_changes(tmp_path, monkeypatch, extra, directory):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PWD", str(tmp_path))
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    (tmp_path / "real/variables").write_text("FROM_FILE=1\n")
    name = f"{directory}/stack.yml"
    text = AWKWARD.replace("EXTRA", extra)
    (tmp_path / name).write_text(text.replace("ADDRESS", ""))
    environment = {**os.environ, "VALUE": f"{LOCAL}:81"}
    expected = read_stack(find_docker(), ["-c", name, "shop"], environment).services
    expected["shop_db"].annotations.labels[f"{PUBLISH}81/tcp"] = LOCAL
    (tmp_path / name).write_text(text.replace("ADDRESS", f"{LOCAL}:"))
    assert read(name) == expected


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (stack_file('["127.0.0.1:81:80", "81:80"]'), "give each its own published port"),
        (stack_file('["127.0.0.1::81", "81:80"]'), "give each its own published port"),
        (stack_file('["localhost:81:80"]'), "docker command cannot read"),
        (stack_file("[{host_ip: 127.0.0.1, target: x}]"), "docker command cannot read"),
        (stack_file("[*missing]"), "has no anchor"),
        (stack_file("[", "<<: text"), "not valid YAML"),
        (stack_file("[]", "<<: text"), "not valid YAML"),
        ("services: [1]", "docker command cannot read"),
        ("", "docker command cannot read"),
    ],
)
def test_bad_files_are_refused(write, text, error):
    with pytest.raises(InvalidArgumentError, match=error):
        read(*write(text))


@pytest.mark.parametrize(
    ("words", "files", "options", "waits"),
    [
        ("up -c a,b --compose-file c shop -cd", "abcd", [], False),
        ("up -qc=a --detach=false -- shop", "a", ["-q", "--detach=false"], True),
        ("up -d=0 -dc a shop", "a", ["-d=0", "-d"], False),
        ("--orchestrator swarm up shop --compose-file=a", "a", ["--orchestrator=swarm"], False),
    ],
)
def test_arguments(words, files, options, waits):
    assert parse(words.split()) == Arguments(list(files), options, ["up", "shop"], waits)
