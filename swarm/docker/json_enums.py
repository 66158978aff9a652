"""Converts protobuf enums to and from the strings of Docker's API, as leniently as dockerd.

Source: moby ``daemon/cluster/convert``.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.descriptor import FieldDescriptor

from swarm.api.overswarm.v1 import local_pb2
from swarm.docker.json_fields import snake_case

_DASHED: Final = frozenset({"RestartCondition", "UpdateOrder"})
"""Enums whose values use dashes instead of underscores."""

_CASE_INSENSITIVE: Final = frozenset(
    {
        "BindOptions.propagation",
        "ContainerSpec.isolation",
        "ExternalCA.protocol",
        "Mount.consistency",
        "Mount.type",
        "NodeSpec.availability",
        "NodeSpec.desired_role",
        "PortConfig.protocol",
        "PortConfig.publish_mode",
    }
)
_DEFAULT_IF_UNKNOWN: Final = frozenset(
    {
        "AppArmorOptions.mode",
        "ContainerSpec.isolation",
        "Mount.consistency",
        "PortConfig.protocol",
        "PortConfig.publish_mode",
        "SeccompOptions.mode",
    }
)


class JsonEnum:
    """Converts the values of one enum field."""

    def __init__(self, field: FieldDescriptor) -> None:
        kind = field.enum_type
        assert kind is not None  # noqa: S101  # the caller has checked it
        self._field = field.full_name.removeprefix("docker.swarmkit.v1.")
        prefix = f"{snake_case(kind.name)}_"
        separator = "-" if kind.name in _DASHED else "_"
        self._texts: dict[int, str] = {}
        self._numbers = {"": 0}
        for value in kind.values:
            text = value.name.lower().removeprefix(prefix).replace("_", separator)
            self._texts[value.number] = text
            self._numbers[text] = value.number

    def write(self, number: int) -> str:
        return self._texts.get(number, str(number))

    def find(self, value: object) -> int | None:
        """Return the number for a JSON value, or None if it is unknown."""
        if not isinstance(value, str):
            return None
        return self._numbers.get(value.lower() if self._field in _CASE_INSENSITIVE else value)

    def read(self, value: object) -> int:
        """Return the number for a JSON value. Raise ValueError if dockerd would refuse it."""
        number = self.find(value)
        if number is not None:
            return number
        if isinstance(value, str) and self._field in _DEFAULT_IF_UNKNOWN:
            return 0
        raise ValueError(value)


LIFECYCLES: Final = {
    local_pb2.NODE_LIFECYCLE_INACTIVE: "inactive",
    local_pb2.NODE_LIFECYCLE_PENDING: "pending",
    local_pb2.NODE_LIFECYCLE_ACTIVE: "active",
    local_pb2.NODE_LIFECYCLE_ERROR: "error",
    local_pb2.NODE_LIFECYCLE_LOCKED: "locked",
}
