"""Queries that skip Docker's resolver get the same answers as those that pass through it."""

import contextlib

import pytest
from support.docker.docker_clients import docker_lab
from support.lab.dns_mirror import ask, mirror
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.distribution]

CUSTOM = "198.51.100.53"


def test_containers_keep_their_servers_their_source_address_and_dockers_names():
    with docker_lab("bypass", "m1") as hosts, contextlib.ExitStack() as stack:
        hosts.form("m1")
        engine, lab = hosts.engines["m1"], hosts.lab
        assert lab.run("m1", "ip", "address", "add", CUSTOM, "dev", "lo").returncode == 0
        for address in (engine.address, CUSTOM):
            stack.enter_context(mirror(lab.state.netns("m1"), address))
        (engine.folder / "resolv.conf").write_text(f"nameserver {engine.address}\n")

        def docker(command):
            return hosts.docker("m1", *command.split())

        def start(name, flags):
            docker(f"run -d --init --name {name} {flags} busybox sleep 600")
            return engine.process_directory(name) / "ns/net"

        def check_bypass(netns, server):
            def without_docker():
                ask(netns)
                with engine.paused():
                    return ask(netns, seconds=1)

            expected = ask(netns, docker=True)
            assert server in expected
            eventually(without_docker, expected, seconds=60)

        docker("network create -d overlay --attachable blue")
        docker("network create -d overlay --attachable --internal closed")
        docker("network create local")
        closed = start("closed", "--network closed")
        ask(closed, seconds=1)
        plain = start("plain", "--network blue")
        custom = start("custom", f"--network blue --dns {CUSTOM} --link plain:link.site.test")
        check_bypass(plain, engine.address)
        check_bypass(custom, CUSTOM)
        assert ask(custom, "link.site.test") == ask(custom, "plain")
        assert not ask(closed, seconds=1)

        docker("service create -d --no-resolve-image --name job --network blue busybox sleep 600")
        hosts.until("m1", ["service", "ls", "--format", "{{.Replicas}}"], "1/1")
        task = engine.process_directory(docker("ps -q --filter name=job"))
        check_bypass(task / "ns/net", engine.address)

        docker("network connect --alias www.site.test local plain")
        docker("network connect local custom")
        on_bridge = {docker("inspect -f {{.NetworkSettings.Networks.local.IPAddress}} plain")}
        eventually(lambda: ask(custom), on_bridge)
        docker("network disconnect local custom")
        check_bypass(custom, CUSTOM)
