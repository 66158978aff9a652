"""Translates requests when the client and the engine use different API versions.

An engine silently ignores settings from newer versions. Such a setting is translated if possible.
Otherwise it causes a warning, or an error if the engine would do something other than what was
requested. Parameters that only add detail to a response pass unchanged. ``volumes`` and
``disk_usage`` handle the more complex differences.

Source: moby ``api/docs/CHANGELOG.md`` and ``api/server/router``, from version 1.41 (Docker 20.10)
on.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, urlencode

from swarm.docker.convert import Json, fields
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.parameters import format_filters, is_true, parse_filters, set_key

Version = tuple[int, int]

VERSION: Final[Version] = (1, 52)
"""The API version that is offered regardless of the engine's version.

It is the latest one that changed the swarm routes. Docker 29.0 clients require at least 1.44.
"""

MAX_VERSION: Final[Version] = (1, 55)
"""Newest API version that is offered, provided that the engine supports it.

Later versions might change the routes that we handle.
"""

MIN_VERSION: Final[Version] = (1, 24)

_NEW_PARAMETERS: Final = (
    ((1, 42), "POST /containers/.+/(stop|restart)", "signal"),
    ((1, 46), "POST /images/.+/push", "platform"),
    ((1, 48), "GET /images/(get|.+/get|.+/history)", "platform"),
    ((1, 48), "POST /images/load", "platform"),
    ((1, 48), "POST /build/prune", "max-used-space"),
    ((1, 48), "POST /build/prune", "min-free-space"),
    ((1, 49), "GET /images/.+/json", "platform"),
    ((1, 50), "DELETE /images/.+", "platforms"),
)
"""Query parameters that cannot be emulated on older engines, as (first version, route, name)."""

_NEW_DRIVER_OPTIONS: Final = {
    "com.docker.network.endpoint.sysctls": (1, 46),
    "com.docker.network.endpoint.ifname": (1, 48),
}


@dataclass(frozen=True, slots=True)
class VersionGap:
    """The API version of a client's request, and the version used to forward it to the engine."""

    client: Version
    engine: Version

    def engine_lacks(self, change: Version) -> bool:
        """Return whether the client relies on a change of the API that the engine does not have."""
        return self.engine < change <= self.client

    def client_lacks(self, change: Version) -> bool:
        """Return whether the engine applies a change of the API that the client does not expect."""
        return self.client < change <= self.engine

    def explain(self, setting: str, since: Version) -> str:
        return (
            f"{setting} requires API version {text(since)}, but this host's engine has"
            f" {text(self.engine)}"
        )

    def require(self, setting: str, since: Version) -> None:
        """Refuse a setting that the engine would ignore."""
        if self.engine_lacks(since):
            raise RefusedError(400, f"{self.explain(setting, since)}: upgrade it, or omit this")


def text(version: Version) -> str:
    return f"{version[0]}.{version[1]}"


def translate_query(gap: VersionGap, method: str, path: str, query: str) -> str:
    """Translate a query string for the engine. ``path`` is decoded and has no version prefix.

    Raises:
        RefusedError: the engine does not support one of the parameters.
    """
    if gap.client == gap.engine:
        return query
    route = f"{method} {path}"
    pairs = parse_qsl(query)
    for since, pattern, name in _NEW_PARAMETERS:
        is_set = any(key == name and value != "0" for key, value in pairs)
        if is_set and re.fullmatch(pattern, route):
            gap.require(f"the parameter {name!r}", since)
    if sum(key == "platform" for key, _ in pairs) > 1:
        gap.require("more than one platform", (1, 52))
    changes = _changed_parameters(gap, route, dict(reversed(pairs)))  # the first value counts
    if not changes:
        return query
    unchanged = [(key, value) for key, value in pairs if key not in changes]
    return urlencode([*changes.items(), *unchanged])


def _changed_parameters(gap: VersionGap, route: str, values: dict[str, str]) -> dict[str, str]:
    if route == "POST /build/prune":
        reserved = values.get("reserved-space", "0")
        if gap.engine_lacks((1, 48)) and reserved != "0":
            return {"keep-storage": reserved}
    elif route == "GET /images/json":
        if gap.client_lacks((1, 41)) and "filter" in values:
            filters = parse_filters(values.get("filters", ""))
            filters.setdefault("reference", [values["filter"]])
            return {"filters": format_filters(filters)}
    elif re.fullmatch("GET /containers/.+/attach/ws", route):
        if gap.client_lacks((1, 42)):
            return dict.fromkeys(("stdin", "stdout", "stderr"), "1")
        if is_true(values.get("stdout", "")) != is_true(values.get("stderr", "")):
            gap.require("attaching to only one output stream", (1, 42))
    return {}


def translate_container(gap: VersionGap, body: Json) -> list[str]:
    """Adapt a container create request in place, and return warnings about ignored settings.

    Raises:
        RefusedError: the container would get more access to a volume or directory than it asks for.
    """
    values = fields(body)
    host = fields(values.get("hostconfig"), "HostConfig")
    if gap.client_lacks((1, 40)) and not host.get("ipcmode"):
        set_key(body, "HostConfig", {**(values.get("hostconfig") or {})})
        set_key(body["HostConfig"], "IpcMode", "shareable")
    newer: dict[str, Version] = {}
    if host.get("annotations"):
        newer["Annotations"] = 1, 43
    if fields(values.get("healthcheck"), "Healthcheck").get("startinterval"):
        newer["Healthcheck.StartInterval"] = 1, 44
    mounts = host.get("mounts")
    for mount in map(fields, mounts if isinstance(mounts, list) else ()):
        if fields(mount.get("bindoptions"), "BindOptions").get("readonlyforcerecursive"):
            gap.require("BindOptions.ReadOnlyForceRecursive", (1, 44))
        if fields(mount.get("volumeoptions"), "VolumeOptions").get("subpath"):
            gap.require("VolumeOptions.Subpath", (1, 45))
        if fields(mount.get("tmpfsoptions"), "TmpfsOptions").get("options"):
            newer["TmpfsOptions.Options"] = 1, 46
    networking = fields(values.get("networkingconfig"), "NetworkingConfig")
    for endpoint in fields(networking.get("endpointsconfig"), "EndpointsConfig").values():
        newer.update(_endpoint_settings(endpoint))
    return [
        f"{gap.explain(setting, since)}; it has no effect"
        for setting, since in newer.items()
        if gap.engine_lacks(since)
    ]


def check_connect(gap: VersionGap, body: Json) -> None:
    """Reject endpoint settings that the engine would ignore.

    The response to a connect request has no field for warnings.
    """
    for setting, since in _endpoint_settings(fields(body).get("endpointconfig")):
        gap.require(setting, since)


def translate_network(gap: VersionGap, body: Json) -> None:
    """Adapt a request to create one of the engine's own networks, or refuse it."""
    if fields(body).get("enableipv4") is False:
        gap.require("a network without IPv4", (1, 48))
    if gap.engine_lacks((1, 44)):
        set_key(body, "CheckDuplicate", value=True)


def _endpoint_settings(endpoint: object) -> Iterator[tuple[str, Version]]:
    values = fields(endpoint, "an endpoint")
    if values.get("gwpriority"):
        yield "GwPriority", (1, 48)
    for name in fields(values.get("driveropts"), "DriverOpts").keys() & _NEW_DRIVER_OPTIONS:
        yield f"the driver option {name}", _NEW_DRIVER_OPTIONS[name]
