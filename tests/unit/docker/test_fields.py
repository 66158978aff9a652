"""No field of a spec gets lost between Docker's JSON and the managers' messages."""

from __future__ import annotations

import pytest
from google.protobuf import message_factory

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.docker.convert import from_json, to_json, unknown_keys
from swarm.docker.json_fields import UNLISTED
from swarm.errors import InvalidArgumentError, UnimplementedError

SPECS = [
    specs_pb2.ClusterSpec,
    specs_pb2.ConfigSpec,
    specs_pb2.NetworkSpec,
    specs_pb2.NodeSpec,
    specs_pb2.SecretSpec,
    specs_pb2.ServiceSpec,
    scheduler_pb2.Process,
]


def listed(message):
    unlisted = UNLISTED.get(message.name, "").split()
    return [field for field in message.fields if field.name not in unlisted]


def is_ours(kind):
    return kind and kind.file.package != "google.protobuf" and not kind.GetOptions().map_entry


def messages_in(message):
    yield message
    for field in listed(message):
        if is_ours(field.message_type):
            yield from messages_in(field.message_type)


FIELDS = {
    f"{message.name}.{field.name}": field
    for spec in SPECS
    for message in messages_in(spec.DESCRIPTOR)
    for field in listed(message)
}


def fill(message, field):
    """Give a field a value that is not its default."""
    value, kind = getattr(message, field.name), field.message_type
    if kind is None:
        scalar = {field.TYPE_STRING: "a", field.TYPE_BYTES: b"a", field.TYPE_BOOL: True}
        last = field.enum_type.values[-1].number if field.enum_type else 1
        if field.is_repeated:
            value.append(scalar.get(field.type, last))
        else:
            setattr(message, field.name, scalar.get(field.type, last))
    elif kind.GetOptions().map_entry:
        value["Key"] = "Value"
    else:
        inner = value.add() if field.is_repeated else value
        inner.SetInParent()
        for each in listed(kind)[:1]:
            fill(inner, each)


@pytest.mark.parametrize("name", FIELDS)
def test_a_field_survives_the_round_trip(name):
    """If a new field fails here, add it to FORMS in swarm/docker/json_fields.py."""
    field = FIELDS[name]
    kind = message_factory.GetMessageClass(field.containing_type)
    message = kind()
    if kind is specs_pb2.ServiceSpec:
        message.task.container.image = "nginx"
    if name == "ServiceSpec.replicated_job":  # without it, JSON shows the default
        message.replicated_job.total_completions = 2
    fill(message, field)
    shown = to_json(message)
    read = from_json(kind, shown)
    assert getattr(read, field.name) == getattr(message, field.name)
    assert dict(read.ListFields()).keys() >= dict(message.ListFields()).keys()
    assert set(unknown_keys(kind, shown)) <= {"Scope"}  # of a network, which is only shown


def service(template):
    return {"Name": "web", "TaskTemplate": template}


def test_unknown_keys_are_found_at_every_depth():
    container = {"Image": "i", "Usr": "7", "Empty": "", "Mounts": [{"Target": "/a", "RO": True}]}
    resources = {"Limits": {"Pids": 5}, "Reservations": {"Pids": 5}}
    body = {
        **service({"ContainerSpec": container, "Resources": resources}),
        "Id": "x",
        "Labels": {"any": "key"},
    }
    assert unknown_keys(specs_pb2.ServiceSpec, body) == [
        "TaskTemplate.ContainerSpec.Usr",
        "TaskTemplate.ContainerSpec.Mounts.RO",
        "TaskTemplate.Resources.Reservations.Pids",
        "Id",
    ]


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ({"PluginSpec": {"Remote": "a"}}, "runtime 'plugin'"),
        ({"ContainerSpec": {"Mounts": [{"ImageOptions": {"Subpath": "a"}}]}}, "ImageOptions"),
        ({"ContainerSpec": {}, "Resources": {"Limits": {"Pids": "many"}}}, "invalid tasktemplate"),
        ({"ContainerSpec": {"Image": "a"}, "ProcessSpec": {"Args": ["b"]}}, "disagree"),
        ({"Runtime": "process"}, "mismatched Runtime"),
        ({"GenericSpec": {"Kind": "wasm", "Payload": "/w=="}}, "invalid tasktemplate"),
    ],
)
def test_what_cannot_take_effect_is_refused(template, message):
    with pytest.raises((InvalidArgumentError, UnimplementedError), match=message):
        from_json(specs_pb2.ServiceSpec, service(template))


@pytest.mark.parametrize("kind", ["process", "wasm"])
def test_a_task_without_an_image_survives_the_round_trip(kind):
    task = specs_pb2.TaskSpec(generic={"kind": kind})
    task.generic.payload.Pack(scheduler_pb2.Process(argv=["sleep", "1"], user="7", pids_limit=5))
    assert from_json(specs_pb2.TaskSpec, to_json(task)).generic == task.generic


@pytest.mark.parametrize("ratio", [0, 0.1, 0.4, 0.333, 0.1234567, 1])
def test_a_ratio_comes_back_as_it_was_sent(ratio):
    config = from_json(specs_pb2.UpdateConfig, {"MaxFailureRatio": ratio})
    assert repr(to_json(config)["MaxFailureRatio"]) == repr(ratio)
