"""``swarm doctor`` on real daemons."""

from __future__ import annotations

import base64
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
from support.lab.cluster import Cluster
from support.waiting import eventually

from agent.member.state import RunDirectory

pytestmark = pytest.mark.lab


def examine(cluster: Cluster, host: str, *flags: str) -> dict[str, Any]:
    """Return the checks of a host by name; the exit status must match."""
    result = cluster.attempt(host, "doctor", "--format", "json", *flags)
    assert not result.stderr.startswith("Error"), result.stderr
    (found,) = json.loads(result.stdout)
    assert found["Works"] is (result.returncode == 0)
    return {check["Name"]: check for check in found["Checks"]}


def test_a_cluster_is_healthy_and_the_bundle_has_no_secrets(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Neither tokens, keys in any form, nor the environment of containers."""
    lab = cluster.lab
    cluster.network("doc-a")
    secret = "hunter2hunter2"
    cluster.swarm(
        "m1", "process", "run", "-d", "--name", "doc", "--network", "doc-a", "-e", f"X={secret}",
        "sleep", "99",
    )  # fmt: skip
    # After a stall of the machine, gossip's health score needs some probes to recover.
    checks = eventually(
        lambda: examine(cluster, "m1", "--bundle", str(tmp_path / "report.tar.gz")),
        lambda checks: checks["gossip"]["Status"] == "ok",
    )
    cluster.remove("m1", "doc")
    cluster.remove_network("doc-a")
    piped = lab.run("m1", "sh", "-c", "swarm doctor --bundle - | tar -tz", timeout=120)
    assert (piped.returncode, "swarm/doctor.json" in piped.stdout) == (0, True), piped.stderr
    for name in ("kernel", "nodes", "managers", "agents", "gossip", "ports", "tunnels"):
        assert checks[name]["Status"] == "ok", checks[name]

    secrets = [secret.encode(), *(token.encode() for token in lab.tokens("m1").values())]
    keys = [each.key for each in RunDirectory(lab.state.run_dir("m1")).load_session().keys]
    assert len(keys) == 6
    for key in keys:
        secrets += [key, base64.b64encode(key), key.hex().encode()]
    for path in (lab.state.state_dir("m1") / "certificates").iterdir():
        if b"PRIVATE KEY" in path.read_bytes():
            secrets += path.read_bytes().splitlines()[1:-1]
    assert len(secrets) > 22
    with tarfile.open(tmp_path / "report.tar.gz") as archive:
        contents = {each.name: archive.extractfile(each) for each in archive}
        texts = {name: file.read() for name, file in contents.items() if file is not None}
    assert {"swarm/doctor.json", "swarm/log.txt", "swarm/host/firewall.txt"} <= texts.keys()
    assert b"daemon.started" in texts["swarm/log.txt"]
    assert b"doc-a" in texts["swarm/networks.json"]
    host = json.loads(texts["swarm/host/network.json"])
    assert lab.state.require("m1").address in {each["address"] for each in host["addresses"]}
    assert "192.0.2.254" in {each.get("gateway") for each in host["routes"]}
    routers = [text for name, text in texts.items() if name.startswith("swarm/routers/")]
    assert any(b'"info_kind": "vxlan"' in text for text in routers)
    assert b"table inet overswarm-tunnel" in texts["swarm/host/firewall.txt"]
    for name, text in texts.items():
        for each in secrets:
            assert each not in text, name


@pytest.mark.long
def test_a_tunnel_between_two_other_nodes_is_blocked(cluster: Cluster) -> None:
    address = cluster.lab.state.require("w1").address
    rule = f"ip saddr {address} udp dport 4789 drop"
    cluster.lab.run(
        "w2",
        "nft",
        f"table inet foreign {{ chain drops {{ type filter hook input priority 0; {rule}; }}; }}",
    )
    try:
        check = examine(cluster, "m1")["tunnels"]
    finally:
        cluster.lab.run("w2", "nft", "delete table inet foreign")
    assert check["Status"] == "failed"
    assert f"on w2, the rule '{rule}'" in check["Text"]
    assert examine(cluster, "m1")["tunnels"]["Status"] == "ok"


def test_hosts_without_a_cluster_or_a_daemon(cluster: Cluster) -> None:
    checks = examine(cluster, "w3")
    assert checks["daemon"]["Text"].endswith("this host is not part of a swarm")
    assert checks["kernel"]["Status"] == "ok"
    assert checks["vxlan"]["Status"] == "ok"
    cluster.lab.run("w3", "sh", "-c", "ip link add other type vxlan id 9 dstport 4789")
    try:
        assert "other of another program" in examine(cluster, "w3")["vxlan"]["Text"]
    finally:
        cluster.lab.run("w3", "ip", "link", "delete", "other")
    for words in (("trace", "a", "b"), ("connectivity",)):
        assert "this host is not part of a swarm" in cluster.attempt("w3", *words).stderr
    result = cluster.attempt("w3", "--host", "unix:///nonexistent/x.sock", "doctor")
    assert result.returncode == 1
    assert "✗ daemon" in result.stdout
    assert "Fix: systemctl start swarm" in result.stdout


@pytest.mark.long
def test_a_service_that_traefik_may_not_reach_gets_a_warning(
    cluster: Cluster, tmp_path: Path
) -> None:
    def create(name, *options):
        idle = ("-d", "--replicas", "0", "--no-resolve-image", "--network", "doc-web")
        result = cluster.attempt("m1", "service", "create", "--name", name, *idle, *options)
        assert result.returncode == 0, result.stderr
        return result.stderr

    routed = ("--image", "git", "-p", "22", "--label", "traefik.enable=true")
    cluster.network("doc-web")
    assert "traefik.swarm.network=doc-web" in create("doc-git", *routed)
    assert "traefik.swarm.network=doc-web" in examine(cluster, "m1")["traefik"]["Fix"]

    (tmp_path / "traefik.yml").write_text("providers:\n  swarm:\n    network: doc-web\n")
    cluster.swarm("m1", "config", "create", "doc-traefik", str(tmp_path / "traefik.yml"))
    create("doc-proxy", "--image", "traefik", "--config", "doc-traefik")
    assert "Traefik" not in create("doc-wiki", *routed)
    assert "traefik" not in examine(cluster, "m1")
    cluster.swarm("m1", "service", "rm", "doc-git", "doc-proxy", "doc-wiki")
    cluster.swarm("m1", "config", "rm", "doc-traefik")
    cluster.remove_network("doc-web")
