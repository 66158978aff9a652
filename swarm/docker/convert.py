"""Converts between SwarmKit's protobuf messages and the JSON objects of Docker's API.

:mod:`swarm.docker.json_fields` lists the fields. A round trip through JSON must produce the same
message, because any difference in a task's spec would restart the task.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import struct
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Any, Final, TypeVar

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from swarm.api.docker.swarmkit import objects_pb2, specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import PROCESS_KIND
from swarm.docker import go_json, times
from swarm.docker.jobs import job_size, take_literally
from swarm.docker.json_enums import JsonEnum
from swarm.docker.json_fields import FORMS, OTHER_KEYS, snake_case
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.util.caching import bytes_cache
from swarm.util.durations import SECOND

Json = dict[str, Any]
M = TypeVar("M", bound=Message)

MAX_SHOWN: Final = 256
"""Maximum number of characters of an invalid value that an error message quotes."""

_SECRET_KEYS: Final = frozenset({"data", "signingcakey"})
"""JSON keys whose values must never appear in error messages."""

_Writer = Callable[[Any, Json], None]
_Reader = Callable[[Any, Any, str], None]


def to_json(message: Message) -> Json:
    """Convert a SwarmKit message to a JSON object of Docker's API."""
    return _form(message.DESCRIPTOR.name).write(message)


def to_text(message: Message) -> str:
    """Serialize a SwarmKit message as JSON text, for use in a list response.

    Results are cached, because clients request the same lists repeatedly.
    """
    return _text(message.DESCRIPTOR.name, message.SerializeToString())


@bytes_cache(maxsize=8192)
def _text(name: str, data: bytes) -> str:
    message = _message_class(_find(name))()
    message.ParseFromString(data)
    if name == "Service":
        _drop_invalid_name_servers(message.spec.task)
        _drop_invalid_name_servers(message.previous_spec.task)
    elif name == "Task":
        _drop_invalid_name_servers(message.spec)
    return json.dumps(_form(name).write(message), separators=(",", ":"))


def _drop_invalid_name_servers(spec: specs_pb2.TaskSpec) -> None:
    """Remove name servers that are not IP addresses from a task spec.

    Docker 29's client rejects an entire list response if it contains one.
    """
    servers = spec.container.dns_config.nameservers
    if servers:
        valid = []
        for server in servers:
            with contextlib.suppress(ValueError):
                ip_address(server)
                valid.append(server)
        servers[:] = valid


def from_json(kind: type[M], data: object) -> M:
    """Build a SwarmKit message from Docker's JSON. Keys are case-insensitive.

    Raises:
        InvalidArgumentError: a value is invalid; the text names it.
    """
    message = kind()
    _form(kind.DESCRIPTOR.name).read(message, data, "")
    return message


def unknown_keys(kind: type[Message], data: object) -> list[str]:
    """Return the paths of the non-empty keys in ``data`` that :func:`from_json` would ignore."""
    paths = []
    for form, key, path, _ in _form(kind.DESCRIPTOR.name).walk(data, ""):
        # Pids is valid in Limits, but not in Reservations.
        if not form.knows(key) or path.lower().endswith("reservations.pids"):
            paths.append(path)
    return paths


def replaced_values(kind: type[Message], data: object) -> list[str]:
    """Return a warning for each unknown value that :func:`from_json` replaces with a default."""
    warnings = []
    for form, key, path, value in _form(kind.DESCRIPTOR.name).walk(data, ""):
        enum = form.enums.get(key)
        if enum is not None and enum.find(value) is None:
            shown = json.dumps(value)[:MAX_SHOWN]
            warnings.append(f'{path} has the unknown value {shown}; "{enum.write(0)}" is used')
    return warnings


def fields(data: object, name: str = "the body") -> Json:
    """Return a copy of a JSON object with lowercase keys. Null counts as an empty object.

    Raises:
        InvalidArgumentError: ``data`` is neither an object nor null.
    """
    if data is None:
        return {}
    if not isinstance(data, Mapping):
        raise InvalidArgumentError(f"{name} is not a JSON object")
    return go_json.merge_pairs((str(key).lower(), value) for key, value in data.items())


def rfc3339(time: Any) -> str:
    """Return a ``Timestamp`` as Docker writes it: in UTC, without trailing zeros."""
    return times.rfc3339(time.seconds * SECOND + time.nanos or None)


def _parse_timestamp(text: str) -> dict[str, int]:
    """Parse an RFC 3339 time in UTC into the fields of a protobuf ``Timestamp``."""
    whole, _, fraction = text.removesuffix("Z").partition(".")
    time = datetime.fromisoformat(whole).replace(tzinfo=UTC)
    if time.year == 1:
        return {}
    return {"seconds": int(time.timestamp()), "nanos": int(fraction.ljust(9, "0") or 0)}


class _Form:
    """Converts one protobuf message type to and from JSON."""

    def __init__(self, name: str) -> None:
        self.writers: list[_Writer] = []
        self.readers: dict[str, _Reader] = {}
        """The functions that copy a JSON value into the message, by lowercase key."""
        self.inner: dict[str, _Form] = {}
        """The converters for nested JSON objects, by lowercase key."""
        self.enums: dict[str, JsonEnum] = {}
        self._other_keys = OTHER_KEYS.get(name, "").lower().split()
        self._complete = _COMPLETE.get(name)
        self._parse = _PARSE.get(name)

    def write(self, message: Any) -> Json:
        result: Json = {}
        for write in self.writers:
            write(message, result)
        if self._complete is not None:
            self._complete(message, result)
        return result

    def read(self, message: Any, data: object, path: str) -> None:
        values = fields(data, path or "the body")
        for key, value in values.items():
            reader = self.readers.get(key)
            if reader is None or value is None:
                continue
            try:
                reader(message, value, f"{path}.{key}" if path else key)
            except (TypeError, ValueError, OverflowError) as error:
                if key in _SECRET_KEYS:
                    raise InvalidArgumentError(f"invalid {key}: check its encoding") from None
                shown = json.dumps(value)[:MAX_SHOWN]
                raise InvalidArgumentError(f"invalid {key}: {shown}") from error
        if self._parse is not None:
            try:
                self._parse(message, values)
            except (TypeError, ValueError, OverflowError, DecodeError) as error:
                raise InvalidArgumentError(f"invalid {path or 'body'}: {error}") from error

    def walk(self, data: object, path: str) -> Iterator[tuple[_Form, str, str, Any]]:
        """Yield the converter, lowercase key, path and value of each non-empty leaf in ``data``."""
        items = data if isinstance(data, list) else [data]
        for item in items:
            if not isinstance(item, Mapping):
                continue
            for key, value in item.items():
                name = key.lower()
                if name in self.inner:
                    yield from self.inner[name].walk(value, f"{path}{key}.")
                elif value:
                    yield self, name, f"{path}{key}", value

    def knows(self, key: str) -> bool:
        return key in self.readers or key in self._other_keys


@functools.cache
def _form(name: str, message_name: str = "") -> _Form:
    """Build the JSON converter that ``FORMS[name]`` describes.

    ``message_name`` is the protobuf message type, and defaults to ``name``.
    """
    form = _Form(name)
    descriptor = _find(message_name or name)
    for text in FORMS[name].split():
        entry = text.rstrip("!~?")
        key, _, field_name = entry.partition("=")
        if ":" in key:
            key, _, inner = key.partition(":")
            _add_group(form, key, _form(inner, descriptor.name))
        elif key.startswith("*"):
            _add_flat(form, key[1:], descriptor)
        else:
            field_name = field_name or snake_case(key)
            field = descriptor.fields_by_name[field_name]
            always = "!" in text or (field.enum_type is not None and "?" not in text)
            write, read = _field(key, field, always=always, is_text="~" in text)
            if "?" in text and field.message_type is not None:
                write, read = _without_zero(key, write, read)
            form.writers.append(write)
            form.readers[key.lower()] = read
            if field.enum_type is not None:
                form.enums[key.lower()] = JsonEnum(field)
            if field.message_type is not None and field.message_type.name in FORMS:
                form.inner[key.lower()] = _form(field.message_type.name)
    if name == "TaskSpec":
        form.inner["processspec"] = _form("Process")
    return form


def _find(name: str) -> Descriptor:
    if name == "Process":
        return scheduler_pb2.DESCRIPTOR.message_types_by_name[name]
    return objects_pb2.DESCRIPTOR.pool.FindMessageTypeByName(f"docker.swarmkit.v1.{name}")


def _add_group(form: _Form, key: str, inner: _Form) -> None:
    """Extend a converter so that it groups some of the message's fields under ``key``."""

    def write(message: Any, result: Json) -> None:
        result[key] = inner.write(message)

    form.writers.append(write)
    form.readers[key.lower()] = inner.read
    form.inner[key.lower()] = inner


def _add_flat(form: _Form, field_name: str, descriptor: Descriptor) -> None:
    """Extend a converter so that it flattens a nested message into the parent JSON object."""
    message_type = descriptor.fields_by_name[field_name].message_type
    assert message_type is not None  # noqa: S101  # Forms are always messages.
    inner = _form(message_type.name)

    def write(message: Any, result: Json) -> None:
        result.update(inner.write(getattr(message, field_name)))

    form.writers.append(write)

    def nested(read: _Reader) -> _Reader:
        return lambda message, value, path: read(getattr(message, field_name), value, path)

    form.readers.update({key: nested(read) for key, read in inner.readers.items()})


def _field(
    key: str, field: FieldDescriptor, *, always: bool, is_text: bool
) -> tuple[_Writer, _Reader]:
    """Return the functions that write a protobuf field to JSON and read it from JSON."""
    name = field.name
    kind = field.message_type
    is_map = kind is not None and kind.GetOptions().map_entry
    to_value, from_value = (dict, _strings) if is_map else _element(field, is_text=is_text)

    def write(message: Any, result: Json) -> None:
        value = getattr(message, name)
        if value or always:
            result[key] = to_value(value)

    def write_list(message: Any, result: Json) -> None:
        values = getattr(message, name)
        if values or always:
            result[key] = [to_value(value) for value in values]

    def write_message(message: Any, result: Json) -> None:
        if message.HasField(name):
            result[key] = to_value(getattr(message, name))
        elif always:
            result[key] = times.NO_TIME if to_value is rfc3339 else {}

    def read(message: Any, value: Any, path: str) -> None:
        # An empty value must not displace the member of a oneof that is set.
        if value or field.containing_oneof is None:
            setattr(message, name, from_value(value, path))

    def read_map(message: Any, value: Any, path: str) -> None:
        getattr(message, name).update(from_value(value, path))

    def read_list(message: Any, values: Any, path: str) -> None:
        if not isinstance(values, list):
            raise TypeError
        if field.type == field.TYPE_STRING:
            values = ["" if value is None else value for value in values]
        getattr(message, name).extend([from_value(value, path) for value in values])

    def read_message(message: Any, value: Any, path: str) -> None:
        if value != {} or not always:  # For a key that is always written, {} means unset.
            getattr(message, name).CopyFrom(from_value(value, path))

    if is_map:
        return write, read_map
    if field.is_repeated:
        return write_list, read_list
    if kind is not None:
        return write_message, read_message
    return write, read


def _without_zero(key: str, write: _Writer, read: _Reader) -> tuple[_Writer, _Reader]:
    """Wrap a field's JSON writer and reader so that both treat zero as absent."""

    def write_nonzero(message: Any, result: Json) -> None:
        write(message, result)
        if result.get(key) == 0:
            del result[key]

    def read_nonzero(message: Any, value: Any, path: str) -> None:
        if value != 0:
            read(message, value, path)

    return write_nonzero, read_nonzero


def _element(
    field: FieldDescriptor, *, is_text: bool
) -> tuple[Callable[[Any], Any], Callable[[Any, str], Any]]:
    """Return the functions that convert a single value of a field to and from JSON."""
    kind = field.message_type
    if kind is not None:
        return _well_known_type(kind) or _nested(kind)
    if field.enum_type is not None:
        enum = JsonEnum(field)
        return enum.write, lambda value, _: enum.read(value)
    if field.type == field.TYPE_BYTES:
        if is_text:
            return lambda value: value.decode(errors="replace"), lambda value, _: str.encode(value)
        return (
            lambda value: base64.b64encode(value).decode(),
            lambda value, _: go_json.read_bytes(value),
        )
    if field.full_name == "docker.swarmkit.v1.Task.slot":
        return _int64, lambda value, _: value
    if field.type == field.TYPE_FLOAT:
        return _shortest, lambda value, _: value
    return _unchanged, lambda value, _: value


def _int64(value: int) -> int:
    """Clamp a number to the int64 range. Docker's client rejects a response that overflows it."""
    return max(-(1 << 63), min(value, (1 << 63) - 1))


def _shortest(value: float) -> float:
    """Return the shortest decimal form of a 32-bit float: 0.4, not 0.4000000059604645."""
    if value.is_integer():
        return int(value)
    stored = struct.pack("f", value)
    for digits in range(1, 10):
        rounded = float(f"{value:.{digits}g}")
        if struct.pack("f", rounded) == stored:
            return rounded
    return value


def _nested(kind: Descriptor) -> tuple[Callable[[Any], Any], Callable[[Any, str], Any]]:
    form = _form(kind.name)

    def read(value: Any, path: str) -> Any:
        message = _message_class(kind)()
        form.read(message, value, path)
        return message

    return form.write, read


def _well_known_type(
    kind: Descriptor,
) -> tuple[Callable[[Any], Any], Callable[[Any, str], Any]] | None:
    """Return the JSON conversions for a protobuf well-known type, or None for other types."""
    create = _message_class(kind)
    match kind.full_name:
        case "google.protobuf.Timestamp":
            return rfc3339, lambda value, _: create(**_parse_timestamp(value))
        case "google.protobuf.Duration":
            return (
                lambda value: _int64(value.seconds * SECOND + value.nanos),
                lambda value, _: create(seconds=value // SECOND, nanos=value % SECOND),
            )
        case "google.protobuf.BoolValue" | "google.protobuf.Int64Value":
            return lambda message: message.value, lambda value, _: create(value=value)
    return None


def _message_class(kind: Descriptor) -> Any:
    return message_factory.GetMessageClass(kind)


def _unchanged(value: Any) -> Any:
    return value


def _strings(value: Any, _: str) -> Any:
    return {key: "" if text is None else text for key, text in dict(value).items()}


# Fields whose structure differs between protobuf and JSON


def _complete_service_spec(message: specs_pb2.ServiceSpec, result: Json) -> None:
    template = result["TaskTemplate"]
    template["Runtime"] = "container"
    if job := result["Mode"].get("ReplicatedJob"):
        job["MaxConcurrent"], job["TotalCompletions"] = job_size(message)
    if message.networks and not message.task.networks:
        form = _form("NetworkAttachmentConfig")
        template["Networks"] = [form.write(network) for network in message.networks]


def _parse_service_spec(message: specs_pb2.ServiceSpec, values: Json) -> None:
    if message.task.WhichOneof("runtime") not in {"container", "generic"}:
        raise InvalidArgumentError("mismatched Runtime and *Spec fields")
    modes = [value for value in fields(values.get("mode")).values() if value is not None]
    if len(modes) > 1:
        raise InvalidArgumentError("must specify only one service mode")
    if not modes:
        message.replicated.replicas = 1
    take_literally(message)
    if not message.task.networks:
        # Before API 1.25, networks were a field of the service spec. docker-py still uses it.
        read_networks = _form("TaskSpec").readers["networks"]
        read_networks(message.task, values.get("networks") or [], "Networks")


def _parse_replicated(message: specs_pb2.ReplicatedService, values: Json) -> None:
    if values.get("replicas") is None:
        message.replicas = 1


def _parse_job(message: specs_pb2.ReplicatedJob, values: Json) -> None:
    if values.get("maxconcurrent") is None:
        message.max_concurrent = 1
    if values.get("totalcompletions") is None:
        message.total_completions = message.max_concurrent


def _complete_task_spec(message: specs_pb2.TaskSpec, result: Json) -> None:
    pids = message.container.pids_limit
    if message.generic.kind == PROCESS_KIND:  # clients expect an image
        process = scheduler_pb2.Process()
        message.generic.payload.Unpack(process)
        result["ContainerSpec"] = to_json(_as_container(process))
        result["ProcessSpec"] = to_json(process)
        pids = process.pids_limit
    elif message.HasField("generic"):  # for a node that has a runtime of its own
        payload = base64.b64encode(message.generic.payload.SerializeToString()).decode()
        result["GenericSpec"] = {"Kind": message.generic.kind, "Payload": payload}
    if pids:
        result.setdefault("Resources", {}).setdefault("Limits", {})["Pids"] = pids


def _as_container(process: scheduler_pb2.Process) -> specs_pb2.ContainerSpec:
    return specs_pb2.ContainerSpec(
        image="".join(process.argv[:1]),
        args=process.argv[1:],
        env=process.env,
        dir=process.cwd,
        hostname=process.hostname,
    )


def _parse_task_spec(message: specs_pb2.TaskSpec, values: Json) -> None:
    runtime = "plugin" if values.get("pluginspec") else values.get("runtime")
    if runtime and runtime not in {"container", PROCESS_KIND}:
        raise UnimplementedError(f"services of the runtime {runtime!r} are not supported")
    resources = fields(values.get("resources"))
    pids = int(fields(resources.get("limits")).get("pids") or 0)
    if values.get("processspec") is not None:
        process = from_json(scheduler_pb2.Process, values["processspec"])
        if message.HasField("container") and message.container != _as_container(process):
            raise InvalidArgumentError("ContainerSpec and ProcessSpec disagree: send only one")
        process.pids_limit = pids
        message.generic.kind = PROCESS_KIND
        message.generic.payload.Pack(process)
    elif generic := fields(values.get("genericspec"), "GenericSpec"):
        message.generic.kind = generic.get("kind", "")
        payload = base64.b64decode(generic.get("payload", ""), validate=True)
        message.generic.payload.ParseFromString(payload)
    elif runtime == PROCESS_KIND:
        raise InvalidArgumentError("mismatched Runtime and *Spec fields")
    elif pids:
        message.container.pids_limit = pids


def _parse_mount(_: Message, values: Json) -> None:
    for name in ("ImageOptions", "ClusterOptions"):
        if values.get(name.lower()):
            raise UnimplementedError(f"mounts of services do not support {name}")


def _parse_restart_policy(message: specs_pb2.RestartPolicy, values: Json) -> None:
    if not values.get("condition"):
        message.condition = specs_pb2.RESTART_CONDITION_ANY


def _parse_node_spec(_: Message, values: Json) -> None:
    for name in ("role", "availability"):
        if not values.get(name):  # zero would demote a manager
            raise InvalidArgumentError(f'invalid {name.title()}: ""')


def _complete_network_spec(message: specs_pb2.NetworkSpec, result: Json) -> None:
    if message.network:
        result["ConfigFrom"] = {"Network": message.network}
    result["Scope"] = "swarm"


def _complete_tmpfs(message: specs_pb2.TmpfsOptions, result: Json) -> None:
    """Add tmpfs mount options to the JSON, omitting malformed ones that clients cannot parse."""
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        options = json.loads(message.options)
        if options == [list(map(str, option)) for option in options]:
            result["Options"] = options


def _parse_tmpfs(message: specs_pb2.TmpfsOptions, values: Json) -> None:
    if values.get("options"):
        message.options = json.dumps(values["options"], separators=(",", ":"))


_COMPLETE: Final[dict[str, Callable[[Any, Json], None]]] = {
    "NetworkSpec": _complete_network_spec,
    "ServiceSpec": _complete_service_spec,
    "TaskSpec": _complete_task_spec,
    "TmpfsOptions": _complete_tmpfs,
}
_PARSE: Final[dict[str, Callable[[Any, Json], None]]] = {
    "Mount": _parse_mount,
    "NodeSpec": _parse_node_spec,
    "ReplicatedJob": _parse_job,
    "ReplicatedService": _parse_replicated,
    "RestartPolicy": _parse_restart_policy,
    "ServiceSpec": _parse_service_spec,
    "TaskSpec": _parse_task_spec,
    "TmpfsOptions": _parse_tmpfs,
}
