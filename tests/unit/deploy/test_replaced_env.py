"""No service gets the ``.env`` that ``--env-file`` replaces."""

import json
import os
import re
import shlex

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
