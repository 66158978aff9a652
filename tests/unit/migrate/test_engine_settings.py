"""The settings of dockerd that a migration announces or protects, and IDs in place of names."""

import json

import pytest

from swarm.docker.process import setting
from swarm.docker.reloads import configured_pools, lost_on_reload
from swarm.errors import HostError
from swarmctl.migrate.engine_settings import extra_access, judge_plugins, judge_settings
from swarmctl.migrate.network_defaults import configured
from swarmctl.migrate.network_ids import name_of

HIDDEN = {"DefaultAddressPools": [{"Base": "invalid Prefix", "Size": 24}]}
BLUE = "b" * 25


@pytest.fixture
def dockerd(tmp_path):
    """Return a function that writes a /proc directory, from flags or from the file's settings."""

    def write(settings):
        flags, content = (settings.split(), {}) if isinstance(settings, str) else ([], settings)
        (tmp_path / "cmdline").write_text("\0".join(["dockerd", "--config-file=d", *flags, ""]))
        (tmp_path / "cwd").mkdir(exist_ok=True)
        (tmp_path / "cwd/d").write_text(json.dumps(content))
        return tmp_path

    return write


@pytest.mark.parametrize(
    "settings",
    ["-H a -Hb", "-H=a --host b", "--host=a --host-gateway-ip c -H b", {"hosts": ["a", "b"]}],
)
def test_listeners_are_read_in_every_spelling(dockerd, settings):
    assert setting(dockerd(settings), "hosts", "host") == ["a", "b"]


@pytest.mark.parametrize(
    ("version", "info", "settings", "lost"),
    [
        ("26.1.5+dfsg1", HIDDEN, {"max-concurrent-uploads": 1}, []),
        ("20.10.24", {}, "--authorization-plugin=opa", ["--authorization-plugin"]),
        ("27.0.1", HIDDEN, "", ["the address pools in 'docker info'"]),
        ("28.0.0", {}, "--dns=::1", ["the address of host-gateway"]),
        ("29.2.1", {}, {"dns": ["::1"]}, ["the address of host-gateway", "its DNS servers"]),
        ("29.3.0", {}, "--dns=::1", []),
    ],
)
def test_what_a_reload_loses(dockerd, version, info, settings, lost):
    assert lost_on_reload(info | {"ServerVersion": version}, dockerd(settings)) == lost


@pytest.mark.parametrize(
    "settings",
    [
        "--default-address-pool size=24,base=172.20.0.0/16",
        {"default-address-pools": [{"Base": "172.20.0.1/16", "size": 24}]},
    ],
)
def test_hidden_pools_are_read_from_the_configuration(dockerd, settings):
    (pool,) = configured_pools(HIDDEN, dockerd(settings))
    assert (str(pool.base), pool.size) == ("172.20.0.0/16", 24)
    with pytest.raises(HostError, match="has changed"):
        configured_pools(HIDDEN, dockerd({}))


@pytest.mark.parametrize(
    ("settings", "nodes", "plugins", "expected"),
    [
        ({"dns": ["::1"], "default-network-opts": {"bridge": {"encrypted": ""}}}, 2, None, []),
        ("", 1, ["opa"], ["warning api-access"]),
        ({"metrics-addr": "127.0.0.1:9323"}, 1, None, ["warning engine-setting"]),
    ],
)
def test_settings_that_stop_applying_are_announced(dockerd, settings, nodes, plugins, expected):
    info = {
        "Name": "m1",
        "Swarm": {"NodeID": "m", "Nodes": nodes},
        "Plugins": {"Authorization": plugins},
    }
    findings = [*judge_plugins(info), *judge_settings(info, dockerd(settings))]
    losses = [finding["Loss"] for finding in findings if "Loss" in finding]
    assert losses == ["authorization"] * bool(plugins)
    assert [f"{finding['Severity']} {finding['Code']}" for finding in findings] == expected


@pytest.mark.parametrize(
    "settings",
    [
        "--default-network-opt overlay=encrypted=true --default-network-opt=bridge=a=b",
        {"default-network-opts": {"overlay": {"encrypted": "true"}, "bridge": {"a": "b"}}},
    ],
)
def test_default_network_options_are_read_in_both_spellings(dockerd, settings):
    assert configured(dockerd(settings)) == {"encrypted": "true"}


def test_a_socket_that_is_open_to_all_is_announced(tmp_path):
    path = tmp_path / "docker.sock"
    path.touch(0o660)
    assert "all users" not in extra_access(path)
    path.chmod(0o666)
    assert "admits all users" in extra_access(path)


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(
    ("reference", "name"),
    [(BLUE, "blue"), (BLUE[:12], "blue"), ("bb", "bb"), ("c1", "c1"), ("", "")],
)
def test_only_the_ids_of_swarm_networks_become_names(reference, name, is_listed):
    networks = [{"Id": "c1" * 32, "Name": "bb", "Scope": "local", "Driver": "bridge"}]
    networks += [{"Id": BLUE, "Name": "blue", "Scope": "swarm", "Driver": "overlay"}] * is_listed
    endpoints = {} if is_listed else {key: {"NetworkID": BLUE} for key in ("blue", BLUE[:12])}
    assert name_of(reference, {"NetworkSettings": {"Networks": endpoints}}, networks) == name
