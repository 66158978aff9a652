"""A task's log gets a limit unless it has one, and no driver gets options that it rejects."""

from __future__ import annotations

import json

import pytest

from agent.engines.log_limits import (
    LogConfig,
    docker_options,
    limit_for_docker,
    limit_for_podman,
    podman_has_limit,
)

OURS = {"max-size": "50m", "max-file": "5"}
SMALL = {"max-size": "1m"}
JSON = LogConfig("json-file")


@pytest.mark.parametrize(
    ("wanted", "default", "options"),
    [
        (LogConfig(), JSON, OURS),
        (JSON, JSON, OURS),
        (JSON, LogConfig("local", SMALL), OURS),
        (LogConfig("", {"tag": "a", "max-file": "2"}), JSON, OURS | {"tag": "a", "max-file": "2"}),
        (LogConfig(), LogConfig("json-file", {"max-file": "9"}), OURS | {"max-file": "9"}),
        (LogConfig(), LogConfig("json-file", SMALL | {"tag": "a"}), SMALL),
    ],
)
def test_dockers_files_are_rotated(wanted, default, options):
    assert limit_for_docker(wanted, default) == LogConfig("json-file", options)


@pytest.mark.parametrize(
    ("wanted", "default"),
    [
        (LogConfig("", SMALL), JSON),
        (LogConfig("syslog"), JSON),
        (LogConfig("none"), JSON),
        (LogConfig(), LogConfig("journald")),
        (LogConfig(), LogConfig("local")),
    ],
)
def test_other_settings_of_docker_stay(wanted, default):
    assert limit_for_docker(wanted, default) == wanted


@pytest.mark.parametrize(
    ("flags", "settings", "options"),
    [
        ("", {}, {}),
        ("", {"log-opts": SMALL}, SMALL),
        ("--config-file=/a --config-file /etc/docker/daemon.json", {"log-opts": SMALL}, SMALL),
        ("--log-opt max-size=1m --log-opt=tag=a=b", {}, SMALL | {"tag": "a=b"}),
    ],
)
def test_dockers_options_come_from_its_flags_or_its_file(tmp_path, flags, settings, options):
    (tmp_path / "cmdline").write_text("\0".join(["dockerd", *flags.split(), ""]))
    (tmp_path / "root/etc/docker").mkdir(parents=True)
    (tmp_path / "root/etc/docker/daemon.json").write_text(json.dumps(settings))
    assert docker_options(tmp_path) == options


def test_podmans_files_get_a_size():
    assert limit_for_podman(LogConfig(), has_limit=False) == LogConfig("", {"max-size": "250m"})
    assert limit_for_podman(LogConfig(), has_limit=True) == LogConfig()
    for wanted in (LogConfig("k8s-file", SMALL), LogConfig("none")):
        assert limit_for_podman(wanted, has_limit=False) == wanted


def test_podmans_last_file_with_a_size_decides(tmp_path):
    def write(name, size):
        path = tmp_path / "root" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"[containers]\nlog_size_max = {size}\n")

    environ = tmp_path / "environ"
    environ.write_text("")
    assert not podman_has_limit(tmp_path)
    write("etc/containers/containers.conf", 1000)
    write("etc/containers/containers.conf.d/a.conf", "no TOML")
    assert podman_has_limit(tmp_path)
    write("etc/containers/containers.conf.d/b.conf", -1)
    assert not podman_has_limit(tmp_path)
    write("own.conf", 1000)
    for variable in ("CONTAINERS_CONF", "CONTAINERS_CONF_OVERRIDE"):
        environ.write_text(f"{variable}=/own.conf\0")
        assert podman_has_limit(tmp_path)
