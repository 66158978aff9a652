"""No service gets the ``.env`` that ``--env-file`` replaces."""

import json
import os
import re
import shlex
import shutil

import pytest

from swarm.errors import InvalidArgumentError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("KEY=live\n")
    (tmp_path / "staging.env").write_text("KEY=test\nOWN=staging.env\n")
    (tmp_path / "link").symlink_to(".env")


def read(service, *env_files):
    files = {"all": {"file": ".env"}}
    services = {"web": {"image": "x"} | service, "idle": {"image": "x", "profiles": ["idle"]}}
    services["idle"]["env_file"] = ".env"
    with open("compose.yaml", "w") as file:  # noqa: PTH123
        json.dump({"services": services, "secrets": files, "configs": files}, file)
    selection = Selection(project_name="shop", env_files=env_files)
    return Compose(selection, f"unix://{os.devnull}").read().services["web"]


@pytest.mark.parametrize(
    "service",
    [
        {"env_file": ["staging.env", {"path": "${OTHER:-./link}", "required": False}]},
        {"label_file": ".env"},
        {"secrets": ["all"]},
        {"configs": ["all"]},
        {"build": {"context": ".", "secrets": ["all"]}},
        {"volumes": ["./.env:/app/.env:ro"]},
        {"volumes": [".:/app"]},
    ],
    ids=str,
)
def test_each_way_to_read_it_is_refused(service):
    with pytest.raises(InvalidArgumentError, match=r"service web reads \.env through its"):
        read(service, "staging.env")


def test_the_refusal_names_the_ways_to_proceed(monkeypatch):
    assert read({"env_file": ".env"})["environment"] == {"KEY": "live"}
    monkeypatch.setenv("COMPOSE_ENV_FILES", "staging.env")
    with pytest.raises(InvalidArgumentError, match=r"name staging\.env in its env_file") as refusal:
        read({"env_file": ".env"})
    assert read({"env_file": "${OWN:-.env}"})["environment"]["KEY"] == "test"
    both = shlex.split(re.search("use '(.*)'", str(refusal.value))[1])[1::2]
    assert both == [".env", "staging.env"]
    assert read({"env_file": ".env"}, *both)["environment"] == {"KEY": "live"}


def test_a_mount_may_hide_it():
    assert len(read({"volumes": [".:/app", "./$OWN:/app/.env"]}, "staging.env")["volumes"]) == 2


def test_an_older_compose_shows_it_without_interpolation(tmp_path, monkeypatch):
    real = shutil.which("docker-compose")
    scripts = {
        "docker": "exit 1",
        "docker-compose": f'[[ $* != *--no-env-resolution* ]] && exec {real} "$@"',
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert read({"env_file": "${OWN:-.env}"}, "staging.env")["environment"]["KEY"] == "test"
    with pytest.raises(InvalidArgumentError, match=r"service web reads \.env"):
        read({"env_file": "${OTHER:-.env}"}, "staging.env")


@pytest.mark.parametrize("value", ["$KEY", "${KEY:?}"])
def test_an_included_file_does_not_fall_back_on_it(tmp_path, value):
    def environment(*env_files):
        compose = Compose(Selection(project_name="shop", env_files=env_files), "unix:///absent")
        return compose.read().services["web"]["environment"]

    web = {"image": "x", "environment": {"KEY": value}}
    (tmp_path / "more.yaml").write_text(json.dumps({"services": {"web": web}}))
    (tmp_path / "compose.yaml").write_text("include: [more.yaml]")
    (tmp_path / "short.env").write_text("PORT=8001")
    with pytest.raises(InvalidArgumentError, match=r"set the included file's variables in short"):
        environment("short.env")
    assert environment("staging.env") == {"KEY": "test"}


def test_a_default_is_not_taken_for_its_value(tmp_path):
    (tmp_path / "short.env").write_text("PORT=8001")
    variables = {"A": "${KEY:-live}", "B": "${KEY-other}", "C": "$KEY", "KEY": None}
    assert read({"environment": variables}, "short.env")["environment"]["A"] == "live"
