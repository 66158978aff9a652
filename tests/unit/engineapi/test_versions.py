"""A request keeps its meaning, or is refused, if the engine and client API versions differ."""

from urllib.parse import parse_qs

import pytest

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.versions import (
    VersionGap,
    check_connect,
    translate_container,
    translate_network,
    translate_query,
)

OLD_ENGINE = VersionGap((1, 51), (1, 41))
OLD_CLIENT = VersionGap((1, 39), (1, 44))


def translated(gap, line):
    method, _, target = line.partition(" ")
    return translate_query(gap, method, *target.partition("?")[::2])


@pytest.mark.parametrize(
    ("line", "minor"),
    [
        ("POST /containers/a/stop?t=1&signal=SIGINT", 42),
        ("POST /containers/a/restart?signal=2", 42),
        ("GET /containers/a/attach/ws?stdout=1", 42),
        ("POST /images/host:5000/a/b/push?platform=x", 46),
        ("GET /images/get?names=a&platform=x", 48),
        ("GET /images/a/get?platform=x", 48),
        ("GET /images/a/history?platform=x", 48),
        ("POST /images/load?platform=x", 48),
        ("POST /build/prune?max-used-space=1", 48),
        ("POST /build/prune?min-free-space=1", 48),
        ("GET /images/a/json?platform=x", 49),
        ("DELETE /images/a/b?platforms=x", 50),
    ],
)
def test_a_parameter_is_refused_only_if_the_engine_would_ignore_it(line, minor):
    with pytest.raises(RefusedError, match=rf"requires API version 1\.{minor}, but"):
        translated(VersionGap((1, 51), (1, minor - 1)), line)
    for gap in (VersionGap((1, 51), (1, minor)), VersionGap((1, minor - 1), (1, 40))):
        assert translated(gap, line) == line.partition("?")[2]


@pytest.mark.parametrize(
    "line",
    [
        "POST /containers/a/stop?signal=&t=1",
        "POST /containers/a/kill?signal=HUP",
        "POST /images/create?fromImage=a%2fb&platform=linux",
        "GET /images/json?manifests=1&shared-size=1",
        "POST /build/prune?reserved-space=0&max-used-space=0&keep-storage=5",
    ],
)
def test_other_queries_pass_unchanged(line):
    assert translated(OLD_ENGINE, line) == line.partition("?")[2]


@pytest.mark.parametrize(
    ("gap", "line", "name", "value"),
    [
        (OLD_ENGINE, "POST /build/prune?keep-storage=1&reserved-space=9", "keep-storage", "9"),
        (OLD_CLIENT, "GET /images/json?filter=a", "filters", '{"reference": {"a": true}}'),
        (OLD_CLIENT, "GET /containers/a/attach/ws?stdout=0", "stdout", "1"),
    ],
)
def test_a_parameter_is_translated(gap, line, name, value):
    assert parse_qs(translated(gap, line))[name] == [value]


@pytest.mark.parametrize(
    "mount",
    [{"VolumeOptions": {"Subpath": "a"}}, {"bindoptions": {"ReadOnlyForceRecursive": True}}],
)
def test_a_mount_is_never_wider_than_requested(mount):
    body = {"HostConfig": {"Mounts": [mount]}}
    with pytest.raises(RefusedError, match="requires API version"):
        translate_container(OLD_ENGINE, body)
    assert translate_container(VersionGap((1, 51), (1, 45)), body) == []


@pytest.mark.parametrize(
    "endpoint",
    [
        {"GwPriority": 1},
        {"DriverOpts": {"com.docker.network.endpoint.sysctls": "a=1"}},
        {"DriverOpts": {"com.docker.network.endpoint.ifname": "lan"}},
    ],
)
def test_settings_of_an_endpoint_are_not_ignored_silently(endpoint):
    body = {"NetworkingConfig": {"EndpointsConfig": {"blue": endpoint}}}
    assert len(translate_container(OLD_ENGINE, body)) == 1
    with pytest.raises(RefusedError, match="requires API version"):
        check_connect(OLD_ENGINE, {"EndpointConfig": endpoint})


def test_each_setting_without_effect_is_named():
    host = {"Mounts": [{"TmpfsOptions": {"Options": [["exec"]]}}], "Annotations": {"a": "b"}}
    body = {"Healthcheck": {"StartInterval": 1}, "HostConfig": host}
    named = {warning.split()[0] for warning in translate_container(OLD_ENGINE, body)}
    assert named == {"Annotations", "Healthcheck.StartInterval", "TmpfsOptions.Options"}


def test_an_old_client_gets_the_ipc_mode_of_its_version():
    body = {"hostconfig": {"ipcmode": "", "Init": True}}
    translate_container(OLD_CLIENT, body)
    assert body == {"HostConfig": {"Init": True, "IpcMode": "shareable"}}


def test_an_old_engine_is_asked_to_refuse_a_duplicate_network():
    body = {"Name": "a", "checkDuplicate": False, "EnableIPv4": True}
    translate_network(OLD_ENGINE, body)
    assert body == {"Name": "a", "EnableIPv4": True, "CheckDuplicate": True}
