"""Converts the values in Compose's output to those of a spec."""

from __future__ import annotations

import re
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from swarm.docker.json_enums import JsonEnum
from swarm.errors import InvalidArgumentError
from swarm.util.durations import parse_duration

_PLACEHOLDER: Final = (
    r"\s*\.(?:Service\.(?:ID|Name)|Task\.(?:ID|Name|Slot)"
    r"|Node\.(?:ID|Hostname|Platform\.(?:OS|Architecture)))\s*\}\}"
)
_OTHER_BRACES: Final = re.compile(r"\{\{(?!" + _PLACEHOLDER + ")")


def duration(text: str | None) -> Duration | None:
    """Convert a duration such as ``1m30s``."""
    if text is None:
        return None
    nanoseconds = parse_duration(text)
    if not 0 <= nanoseconds < 1 << 63:
        raise InvalidArgumentError(f"the duration {text} must not be negative or exceed 292 years")
    value = Duration()
    value.FromNanoseconds(nanoseconds)
    return value


def nonzero_duration(text: str | None) -> Duration | None:
    """Convert a duration for which zero selects the default, as if it were missing."""
    value = duration(text)
    return value if value is not None and value.ToNanoseconds() else None


def choice(kind: type[Message], field: str, text: str | None, key: str) -> Any:
    """Return the value of a spec's enum field that ``text`` names, or the default for None.

    Raises:
        InvalidArgumentError: there is no such value. The message calls the setting ``key``.
    """
    descriptor: Any = kind.DESCRIPTOR
    value = JsonEnum(descriptor.fields_by_name[field]).find(text or "")
    if value is None:
        raise InvalidArgumentError(f"{key} cannot be {text!r}")
    return value


def file_mode(value: int | str) -> int:
    """Convert a file mode, which is a number or a string of octal digits."""
    if isinstance(value, int):
        return value
    if not re.fullmatch("[0-7]{1,5}", value):
        raise InvalidArgumentError(f"{value!r} is not a file mode such as 0440")
    return int(value, 8)


def has_placeholder(text: str) -> bool:
    """Return whether a text has a placeholder that :func:`escape_template` leaves to the node."""
    return re.search(r"\{\{" + _PLACEHOLDER, text) is not None


def escape_template(text: str) -> str:
    """Escape ``{{`` in a field that nodes expand as a template.

    Compose has no templates, so braces are meant for the application. Swarm's own placeholders,
    such as ``{{.Task.Slot}}``, are the exception.
    """
    return _OTHER_BRACES.sub('{{"{{"}}', text)
