"""Attack: one value that the managers accept makes a list fail for everyone."""

from __future__ import annotations

import contextlib
import copy
import functools
import http.server
import json
import socketserver
import subprocess
import threading

import pytest

from manager.cluster.service_spec import check_service_spec
from manager.rpc.dispatcher import MAX_NAME, _description_untrusted, _status_untrusted
from swarm import model
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.contract import DOCKER_SOCKET
from swarm.docker.convert import to_text
from swarm.errors import SwarmError
from swarmctl.cli.main import invoke

FIRST, LAST = -62_135_596_800, 253_402_300_799
TIMES = [(FIRST, 0), (FIRST, -1), (FIRST // 2, 0), (LAST, 0), (LAST, 2**31 - 1), (2**62, 0)]
SCALARS = [
    *("", "1" * 5000, "²", "\0\x1b[2J\n", "[1]", "NaN", b"\xff", float("inf"), float("nan")),
    *(-(2**63), -1, 2**31 - 1, 2**32 - 1, 2**63 - 1, 2**64 - 1),
]
WEB = model.Annotations(name="web")


def variants(message):
    """Yield copies of a message, each with an odd value in one field at some depth."""
    for field in message.DESCRIPTOR.fields:
        kind, inner = field.message_type, getattr(copy.deepcopy(message), field.name)
        is_map = kind and kind.GetOptions().map_entry
        if kind is None or is_map:
            values = [{value: value} for value in SCALARS] if is_map else SCALARS
        elif kind.name in {"Timestamp", "Duration"}:
            values = [type(inner)(seconds=seconds, nanos=nanos) for seconds, nanos in TIMES]
        else:
            values = variants(inner.add() if field.is_repeated else inner)
        for value in values:
            try:
                content = [value] if field.is_repeated and not is_map else value
                change = type(message)(**{field.name: content})
            except (TypeError, ValueError, OverflowError):  # it is for another type of field
                continue
            changed = copy.deepcopy(message)
            changed.MergeFrom(change)
            yield changed


def accepted(check, message):
    for variant in variants(message):
        with contextlib.suppress(SwarmError):
            yield check(variant)


def checked_spec(message):
    spec = codec.decode(model.ServiceSpec, message)
    check_service_spec(spec)
    return spec


def shown(kind, **fields):
    """Return the JSON of an object after its way through the managers' log."""
    stored = codec.loads(kind, codec.dumps(kind(id="web", **fields)))
    return json.loads(to_text(codec.encode(stored)))


@functools.cache
def responses():
    spec = specs_pb2.ServiceSpec(
        annotations={"name": "web"}, task={"container": {"image": "nginx"}}, replicated={}
    )
    task = functools.partial(
        shown, model.Task, service_id="web", service_annotations=WEB, spec=checked_spec(spec).task
    )
    counts = {"ServiceStatus": {"RunningTasks": 0, "DesiredTasks": 0, "CompletedTasks": 0}}
    descriptions = accepted(_description_untrusted, types_pb2.NodeDescription())
    statuses = accepted(_status_untrusted, types_pb2.TaskStatus())
    return {
        "info": {"Swarm": {"NodeID": ""}},
        "nodes": [shown(model.Node, description=description) for description in descriptions],
        "tasks": [task(slot=2**64 - 1), *(task(status=status) for status in statuses)],
        "services": [
            shown(model.Service, spec=odd) | counts for odd in accepted(checked_spec, spec)
        ],
    }


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = json.dumps(responses().get(self.path.partition("?")[0].rpartition("/")[2], {}))
        self.wfile.write(f"HTTP/1.0 200 OK\r\nApi-Version: 1.52\r\n\r\n{body}".encode())

    def do_HEAD(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nApi-Version: 1.52\r\n\r\n")


@pytest.fixture
def address(tmp_path):
    responses()
    with socketserver.UnixStreamServer(str(tmp_path / DOCKER_SOCKET), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"unix://{server.server_address}"
        server.shutdown()


@pytest.mark.long
@pytest.mark.xdist_group("odd-objects")
@pytest.mark.parametrize(
    ("kind", "command"),
    [("nodes", "node ls"), ("tasks", "service ps web"), ("services", "service ls")],
)
def test_both_clients_list_every_object(address, monkeypatch, capsys, kind, command):
    count = len(responses()[kind])
    assert count > 40
    monkeypatch.setenv("SWARM_HOST", address)
    assert invoke(command.split()) == 0
    assert capsys.readouterr().out.count("\nweb ") == count
    words = ["docker", "--host", address, *command.split(), "--quiet"]
    docker = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (docker.stderr, len(docker.stdout.split())) == ("", count)


def test_long_names_of_a_node_are_cut_off():
    message = types_pb2.NodeDescription(hostname="1" * 5000, engine={"engine_version": "1" * 5000})
    description = _description_untrusted(message)
    assert description.hostname == description.engine.engine_version == "1" * MAX_NAME
