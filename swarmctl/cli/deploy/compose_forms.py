"""Completes the output of Compose 2.24.7 and 2.25.0, which leave values as the file spells them.

Other releases convert each key to one form, merge ``env_file`` and drop inactive services.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Final

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarm.util.sizes import parse_size
from swarm.util.text import decode

VARIABLE: Final = re.compile(
    r"^\s*(?:export\s+)?([A-Za-z_]\w*)\s*(?:[=:]|$)", re.ASCII | re.MULTILINE
)
_UNUSUAL_NAME: Final = re.compile(r"^\s*(?:export\s+)?(\w+[.-][\w.-]*)\s*=(.*)$", re.MULTILINE)

ReadVariables = Callable[[str, Collection[str]], Mapping[str, str]]
"""Returns the values that a file of variables gives to some names."""


def complete(config: Json, active: Collection[str], read_variables: ReadVariables) -> None:
    """Give a project the form that other releases print. ``active`` has the services to keep."""
    services = config.get("services") or {}
    config["services"] = {key: service for key, service in services.items() if key in active}
    for service in config["services"].values():
        _convert_service(service)
        environment: Json = {}
        for file in service.pop("env_file", ()):
            environment |= _read_env_file(file, read_variables)
        service["environment"] = environment | service.get("environment", {})
    used = {key for service in config["services"].values() for key in service.get("networks", ())}
    config["networks"] = {
        key: item for key, item in config.get("networks", {}).items() if key in used
    }
    for kind in ("networks", "volumes", "secrets", "configs"):
        for definition in config.get(kind, {}).values():
            _convert(definition, "labels driver_opts", _strings)


def _convert_service(service: Json) -> None:
    _convert(service, "command entrypoint", _words)
    _convert(service, "environment", _mapping)
    _convert(service, "labels sysctls", _strings)
    _convert(service, "dns dns_search tmpfs group_add extra_hosts", _list)
    _convert(service, "mem_limit mem_reservation memswap_limit shm_size", _bytes)
    _convert(service.get("healthcheck"), "test", _test)
    _convert(service.get("logging"), "options", _strings)
    deploy = service.get("deploy") or {}
    _convert(deploy, "labels", _strings)
    for amounts in (deploy.get("resources") or {}).values():
        _convert(amounts, "memory", _bytes)
    for network in (service.get("networks") or {}).values():
        _convert(network, "driver_opts", _strings)
    for mount in service.get("volumes", ()):
        _convert(mount.get("tmpfs"), "size", _bytes)


def _convert(parent: Json | None, keys: str, convert: Callable[[Any], Any]) -> None:
    for key in keys.split():
        if parent and parent.get(key) is not None:
            parent[key] = convert(parent[key])


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _words(value: str | list[str]) -> list[str]:
    return shlex.split(value) if isinstance(value, str) else value


def _test(value: str | list[str]) -> list[str]:
    return ["CMD-SHELL", value] if isinstance(value, str) else value


def _list(value: Any) -> list[str]:
    if isinstance(value, dict):
        return [f"{key}={item}" for key, item in value.items()]
    return list(map(_text, value)) if isinstance(value, list) else [value]


def _mapping(value: Json | list[str]) -> dict[str, str | None]:
    if isinstance(value, dict):
        return {key: None if item is None else _text(item) for key, item in value.items()}
    parts = [entry.partition("=") for entry in value]
    return {key: item if separator else None for key, separator, item in parts}


def _strings(value: Json | list[str]) -> dict[str, str]:
    return {key: item or "" for key, item in _mapping(value).items()}


def _bytes(value: int | str) -> int:
    return -1 if str(value) == "-1" else parse_size(str(value))


def _read_env_file(file: Json, read_variables: ReadVariables) -> Mapping[str, str]:
    path = Path(file["path"])
    if not path.exists() and not file.get("required", True):
        return {}
    try:
        text = decode(path.read_bytes(), f"the env_file {path}")
    except OSError as error:
        raise InvalidArgumentError(f"cannot read the env_file {path}: {error.strerror}") from error
    # Compose cannot interpolate a name with a dot or hyphen.
    unusual = {name: value.strip().strip("'\"") for name, value in _UNUSUAL_NAME.findall(text)}
    return {**unusual, **read_variables(str(path), set(VARIABLE.findall(text)))}
