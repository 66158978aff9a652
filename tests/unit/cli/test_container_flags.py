"""Docker's options for the containers of services, mounts, and logins for registries."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarmctl.cli import container_flags
from swarmctl.cli.mounts import mount, volume
from swarmctl.cli.registry import registry_auth, registry_of


def parse(*words: str) -> dict[str, Any]:
    """Return what a command gets for these options."""
    found: dict[str, Any] = {"workdir": ""}

    @click.command()
    @container_flags.container_flags
    def command(**flags: Any) -> None:
        found.update(flags)

    result = CliRunner().invoke(command, words, standalone_mode=False)
    if result.exception:
        raise result.exception
    return found


def test_options_become_the_fields_of_a_container() -> None:
    flags = parse(
        *("--health-cmd", "true", "--health-interval", "5s", "--stop-grace-period", "1m30s", "--init"),
        *("--entrypoint", "sh -c", "--host", "peer:192.0.2.9", "--ulimit", "nofile=10:20", "--cap-drop", "all"),
        *("--user", "7", "--read-only", "--limit-pids", "9", "--sysctl", "net.core.somaxconn=5"),
    )  # fmt: skip
    spec = container_flags.container("nginx", ("a",), flags)
    assert (list(spec.command), list(spec.args)) == (["sh", "-c"], ["a"])
    assert list(spec.healthcheck.test) == ["CMD-SHELL", "true"]
    assert spec.healthcheck.interval.seconds == 5
    assert spec.stop_grace_period.seconds == 90
    assert list(spec.hosts) == ["192.0.2.9 peer"]
    assert spec.ulimits[0] == specs_pb2.Ulimit(name="nofile", soft=10, hard=20)
    assert list(spec.capability_drop) == ["ALL"]
    assert (spec.user, spec.read_only, spec.pids_limit, spec.init.value) == ("7", True, 9, True)


def test_without_options_everything_is_left_to_the_image() -> None:
    flags = parse()
    assert container_flags.container("nginx", (), flags) == specs_pb2.ContainerSpec(image="nginx")
    assert container_flags.resources(flags) is None
    assert container_flags.log_driver(flags) is None
    container_flags.refuse_image_flags(flags)


def test_limits_and_reservations() -> None:
    flags = parse("--limit-memory", "64m", "--reserve-cpu", ".5")
    needs = types_pb2.ResourceRequirements.FromString(container_flags.resources(flags) or b"")
    assert needs.limits == types_pb2.Resources(memory_bytes=64 << 20)
    assert needs.reservations == types_pb2.Resources(nano_cpus=500_000_000)


@pytest.mark.parametrize(
    "words",
    [
        ("--health-retries", "2"),
        ("--no-healthcheck",),
        ("--tty",),
        ("--cap-add", "NET_ADMIN"),
        ("--stop-grace-period", "1s"),
    ],
)
def test_commands_refuse_what_only_images_support(words: tuple[str, ...]) -> None:
    with pytest.raises(click.UsageError, match=words[0]):
        container_flags.refuse_image_flags(parse(*words))


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("--no-healthcheck", "--health-cmd", "x"), "conflicts"),
        (("--host", "peer"), "HOST:IP"),
        (("--ulimit", "nofile=many"), "SOFT"),
        (("--limit-memory", "much"), "size"),
        (("--limit-cpu", "-1"), "CPUs"),
    ],
)
def test_invalid_values_are_refused(words: tuple[str, ...], text: str) -> None:
    with pytest.raises(click.ClickException, match=text):
        container_flags.container("nginx", (), parse(*words))


def test_mounts_have_dockers_syntax() -> None:
    found = mount("type=bind,src=/a b,dst=/data,readonly,bind-propagation=rslave")
    assert (found.source, found.target, found.read_only) == ("/a b", "/data", True)
    assert found.bind_options.propagation == specs_pb2.MOUNT_PROPAGATION_RSLAVE
    found = mount("source=data,target=/data,volume-opt=type=nfs,volume-nocopy")
    assert found.type == specs_pb2.MOUNT_TYPE_VOLUME
    assert dict(found.volume_options.driver_config.options) == {"type": "nfs"}
    assert found.volume_options.no_copy
    found = mount("type=tmpfs,destination=/t,tmpfs-size=1m,tmpfs-mode=1770")
    assert (found.tmpfs_options.size_bytes, found.tmpfs_options.mode) == (1 << 20, 0o1770)
    assert volume("/a:/b:ro") == specs_pb2.Mount(source="/a", target="/b", read_only=True)
    assert volume("./a:/b").source == str(Path("a").absolute())


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("type=bind,source=/a", "target"),
        ("type=bind,source=a,target=/b", "absolute"),
        ("type=disk,target=/b", "disk"),
        ("colour=red,target=/b", "colour"),
        ("type=tmpfs,source=/a,target=/b", "no source"),
        ("target=/b,readonly=perhaps", "perhaps"),
        ("", "target is required"),
    ],
)
def test_invalid_mounts_are_refused(text: str, reason: str) -> None:
    with pytest.raises(click.BadParameter, match=reason):
        mount(text)


@pytest.mark.parametrize("text", ["/a", "name:/b", "/a:b", "/a:/b:z"])
def test_invalid_volumes_are_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="SOURCE:TARGET"):
        volume(text)


def test_the_login_for_an_images_registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    assert registry_auth("nginx") == ""
    auth = base64.b64encode(b"me:se:cret").decode()
    (tmp_path / "config.json").write_text(json.dumps({"auths": {"r.example:5000": {"auth": auth}}}))
    assert registry_auth("nginx") == ""
    found = json.loads(base64.urlsafe_b64decode(registry_auth("r.example:5000/app:1")))
    assert found == {"username": "me", "password": "se:cret", "serveraddress": "r.example:5000"}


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
