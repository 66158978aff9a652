"""Registry credentials in Docker's ``config.json``."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from swarm.errors import HostError, InvalidArgumentError
from swarmctl.cli.services.registry import registry_auth, registry_of


def test_the_login_for_an_images_registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert registry_auth("nginx") == ""
    auth = base64.b64encode(b"me:se:cret").decode()
    (tmp_path / "config.json").write_text(json.dumps({"auths": {"r.example:5000": {"auth": auth}}}))
    assert registry_auth("nginx") == ""
    found = json.loads(base64.urlsafe_b64decode(registry_auth("r.example:5000/app:1")))
    assert found == {"username": "me", "password": "se:cret", "serveraddress": "r.example:5000"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(
    ("key", "image"),
    [
        ("https://r.example", "r.example/app"),
        ("http://R.example:5000/v2/", "r.example:5000/app"),
        ("docker.io", "nginx"),
        ("https://index.docker.io/v1/", "index.docker.io/me/app"),
    ],
)
def test_keys_may_be_urls(tmp_path, monkeypatch, key, image, encoding):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    config = {"auths": {key: {"username": "me", "password": "é"}}}
    (tmp_path / "config.json").write_text(json.dumps(config), encoding=encoding)
    assert json.loads(base64.urlsafe_b64decode(registry_auth(image)))["password"] == "é"
    assert registry_auth("r.example.org/app") == ""


def test_an_empty_file_has_no_login_and_a_damaged_one_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    (tmp_path / "config.json").write_text("\n")
    assert registry_auth("nginx") == ""
    (tmp_path / "config.json").write_text('{"auths": 7}')
    with pytest.raises(HostError, match=r"config\.json.*docker login"):
        registry_auth("nginx")
    (tmp_path / "config.json").write_text("{}", encoding="utf-16")
    with pytest.raises(InvalidArgumentError, match=r"config\.json .* save it as UTF-8"):
        registry_auth("nginx")


def test_a_credential_helper_is_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-test"
    helper.write_text('#!/bin/sh\necho \'{"Username": "<token>", "Secret": "s"}\'\n')
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    (tmp_path / "config.json").write_text(json.dumps({"credsStore": "test"}))
    found = json.loads(base64.urlsafe_b64decode(registry_auth("nginx")))
    assert found["identitytoken"] == "s"


@pytest.mark.parametrize(
    ("image", "registry"),
    [
        ("nginx", "https://index.docker.io/v1/"),
        ("me/app", "https://index.docker.io/v1/"),
        ("docker.io/me/app", "https://index.docker.io/v1/"),
        ("localhost/app", "localhost"),
        ("r.example/a/b:1", "r.example"),
    ],
)
def test_registries_of_images(image: str, registry: str) -> None:
    assert registry_of(image) == registry
