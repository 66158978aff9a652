"""A container's files, its configuration, and whether its command can be executed."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from agent.runtime.bundle import Bundle
from agent.runtime.mounts import public_settings
from agent.runtime.spec import CommandError, ContainerSpec, Limits, Mount
from swarm.errors import ConflictError, InvalidArgumentError

SPEC = ContainerSpec(
    id="0123456789abcdef" * 4, name="web", argv=("sh",), hostname="box", created_at=1.0
)


@pytest.fixture
def bundle(tmp_path: Path) -> Bundle:
    """A bundle whose container sees ``tools`` with programs and links."""
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "program").write_text("#!/bin/sh\n")
    (tools / "program").chmod(0o755)
    (tools / "text").write_text("text")
    (tools / "relative").symlink_to("program")
    (tools / "absolute").symlink_to(tools / "program")
    (tools / "outside").symlink_to("/etc/shadow")
    (tools / "loop").symlink_to("loop")
    made = Bundle(tmp_path / "bundle")
    made.write(SPEC, tmp_path / "netns", (str(tools),))
    return made


def test_files_of_etc(tmp_path: Path) -> None:
    bundle = Bundle(tmp_path / "one")
    spec = replace(SPEC, dns_search=("a.org", "b.org"))
    bundle.write(spec, tmp_path / "netns")
    assert (bundle.path / "resolv.conf").read_text() == (
        "nameserver 127.0.0.11\nsearch a.org b.org\noptions ndots:0\n"
    )
    assert (bundle.path / "hostname").read_text() == "box\n"
    bundle.set_addresses(bundle.spec(), ("10.0.0.7", "fd00::7"))
    lines = (bundle.path / "hosts").read_text().splitlines()
    assert lines[0] == "127.0.0.1\tlocalhost"
    assert lines[-2:] == ["10.0.0.7\tbox", "fd00::7\tbox"]
    with pytest.raises(ConflictError):
        bundle.create()


def test_red_hats_trusted_certificates_are_shared_without_its_keys(tmp_path: Path) -> None:
    trusted = ["pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "pki/tls/certs/ca-bundle.crt"]
    settings = ["pki/tls/openssl.cnf", "crypto-policies/back-ends/opensslcnf.config"]
    keys = ["pki/tls/private/host.key", "pki/entitlement/1-key.pem", "pki/nssdb/key4.db"]
    names = [*trusted, *settings, *keys]
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    shared = list(public_settings(tmp_path))
    visible = [name for name in names if any(map((tmp_path / name).is_relative_to, shared))]
    assert visible == [*trusted, *settings]


def test_a_container_sees_no_secrets_of_the_host(bundle: Bundle) -> None:
    config = json.loads((bundle.path / "config.json").read_text())
    sources = [each["source"] for each in config["mounts"] if each["type"] == "bind"]
    secrets = ("/etc/shadow", "/etc/ssl/private", "/root", "/home", "/var/lib/swarm", "/run")
    for secret in secrets:
        assert not any(secret == source or secret.startswith(f"{source}/") for source in sources)
    assert config["process"]["noNewPrivileges"]
    assert "CAP_SYS_ADMIN" not in config["process"]["capabilities"]["bounding"]


@pytest.mark.parametrize("name", ["program", "relative", "absolute"])
def test_programs_are_found_through_links(bundle: Bundle, name: str) -> None:
    tools = bundle.path.with_name("tools")
    bundle.check_command((name,), {"PATH": f"/nowhere:{tools}"}, "/")
    bundle.check_command((f"{tools}/{name}",), {}, "/")
    bundle.check_command((f"./{name}",), {}, str(tools))


@pytest.mark.parametrize(
    ("name", "code", "text"),
    [
        ("missing", 127, "no such file or directory"),
        ("loop", 127, "no such file or directory"),
        ("outside", 127, "no such file or directory"),
        ("text", 126, "permission denied"),
        ("", 126, "permission denied"),
    ],
)
def test_commands_that_cannot_run(bundle: Bundle, name: str, code: int, text: str) -> None:
    tools = bundle.path.with_name("tools")
    with pytest.raises(CommandError, match=text) as caught:
        bundle.check_command((f"{tools}/{name}",), {}, "/")
    assert caught.value.exit_code == code


def test_unknown_commands_and_directories_are_named_as_docker_does(bundle: Bundle) -> None:
    with pytest.raises(
        CommandError, match=r'exec: "x": executable file not found in \$PATH'
    ) as caught:
        bundle.check_command(("x",), {}, "/")
    assert caught.value.exit_code == 127
    with pytest.raises(CommandError, match='chdir to "/no/such": no such file') as caught:
        bundle.check_command(("sh",), {}, "/no/such")
    assert caught.value.exit_code == 126


def test_limits_mounts_and_users_reach_the_runtime(tmp_path: Path) -> None:
    spec = replace(
        SPEC,
        user="nobody",
        read_only=True,
        mounts=(
            Mount(source=str(tmp_path), target="/data"),
            Mount(source="", target="/fast", size=9, mode=0o1770),
        ),
        limits=Limits(memory=64 << 20, nano_cpus=500_000_000, pids=7),
    )
    bundle = Bundle(tmp_path / "one")
    bundle.write(spec, tmp_path / "netns")
    assert bundle.spec() == spec
    config = json.loads((bundle.path / "config.json").read_text())
    assert config["root"]["readonly"]
    assert config["process"]["user"]["uid"] == 65534
    assert "effective" not in config["process"]["capabilities"]
    resources = config["linux"]["resources"]
    assert resources["memory"]["limit"] == 64 << 20
    assert resources["cpu"] == {"period": 100_000, "quota": 50_000}
    assert resources["pids"] == {"limit": 7}
    data, fast = config["mounts"][-2:]
    assert (data["source"], "rw" in data["options"]) == (str(tmp_path), True)
    assert fast["type"] == "tmpfs"
    assert {"size=9", "mode=1770"} <= set(fast["options"])


def test_a_mount_without_a_source_on_the_host_leaves_nothing_behind(tmp_path: Path) -> None:
    spec = replace(SPEC, mounts=(Mount(source="/no/such", target="/data"),))
    bundle = Bundle(tmp_path / "one")
    with pytest.raises(InvalidArgumentError, match="does not exist"):
        bundle.write(spec, tmp_path / "netns")
    assert not bundle.path.exists()
