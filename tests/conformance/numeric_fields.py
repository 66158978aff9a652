"""Prints where the specs have numbers and durations in Docker's JSON.

The list comes from the protos.
"""

from __future__ import annotations

import sys

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import to_json
from swarm.docker.jobs import take_literally

SPECS = ("ServiceSpec", "ClusterSpec", "NodeSpec", "NetworkSpec", "SecretSpec", "ConfigSpec")

_MARK = 77
_VALUE_OF = {"google.protobuf.Duration": "nanos", "google.protobuf.Int64Value": "value"}
_NOT_IN_DOCKER = "TaskTemplate.Resources.Limits.GenericResources"


def numeric_paths(spec: str) -> list[str]:
    """Return paths such as ``EndpointSpec.Ports.0.TargetPort``."""
    kind, paths = getattr(specs_pb2, spec), []
    for *outer, last in _numbers(kind.DESCRIPTOR):
        part = message = kind()
        for field in outer:
            part = getattr(part, field.name)
            part = part.add() if field.is_repeated else part
        setattr(part, last.name, _MARK)
        if spec == "ServiceSpec":
            take_literally(message)
        (path,) = _marked(to_json(message))
        paths.append(".".join(path))
    return sorted(path for path in paths if not path.startswith(_NOT_IN_DOCKER))


def _numbers(message):
    """Yield the fields that lead to each number in a message."""
    for field in message.fields:
        inner = field.message_type
        if inner is None:
            if type(field.default_value) in {int, float} and field.enum_type is None:
                yield [field]
        elif inner.full_name in _VALUE_OF:
            yield [field, inner.fields_by_name[_VALUE_OF[inner.full_name]]]
        else:
            yield from ([field, *rest] for rest in _numbers(inner))


def _marked(value):
    if isinstance(value, dict | list):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from ([str(key), *rest] for rest in _marked(part))
    elif value == _MARK:
        yield []


if __name__ == "__main__":
    sys.stdout.writelines(f"{path}\n" for path in numeric_paths(sys.argv[1]))
