"""Whether a host routes does not depend on whether Docker or the daemon starts first."""

from __future__ import annotations

import pytest
from support.hosts.systemd_hosts import boot, booted_hosts, shut_down

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1200),
]

UNITS = "/etc/systemd/system"
NEIGHBOURS = """
for n in 1 2 3; do
  ip netns add n$n; ip link add lan$n up type veth peer name eth0 netns n$n
  ip address add 198.18.$n.1/24 dev lan$n
  printf '%s\\n' 'link set eth0 up' "address add 198.18.$n.2/24 dev eth0" \\
    "route add default via 198.18.$n.1" | ip -n n$n -batch -
done
"""
ROUTE = """
iptables -I DOCKER-USER -i lan1 -o lan2 -j ACCEPT
iptables -I DOCKER-USER -i lan2 -o lan1 -j ACCEPT
"""


def ping(address):
    return f"nsenter --net=/run/netns/n1 busybox ping -c 1 -W 1 {address}"


def order(host, *, docker_is_late):
    """Let one unit wait at boot until the other has turned forwarding on."""
    late, link = ("docker", "ovmesh0") if docker_is_late else ("swarm", "docker0")
    wait = f"timeout 200 sh -c 'until ip link show {link}; do sleep 1; done; sleep 2'"
    drop_in = f"[Service]\nExecStartPre={wait}\n".encode()
    host.run(f"rm -f {UNITS}/*.d/late.conf")
    host.run(f"install -Dm644 /dev/stdin {UNITS}/{late}.service.d/late.conf", drop_in)


def test_every_order_of_booting_ends_in_the_same_state(host_image, package, tmp_path):
    with booted_hosts("order", ("router", "closed"), host_image, tmp_path) as hosts:
        router, closed = hosts
        for host in hosts:
            host.run("echo net.ipv4.ip_forward=0 > /etc/sysctl.d/00-kernels-default.conf")
            host.run("cat > new.deb; dpkg --force-unsafe-io -i new.deb", package.read_bytes())
            host.run(f"sed /^Before=/d /lib/systemd/system/swarm.service > {UNITS}/swarm.service")
            host.run(f"swarm init --advertise-addr {host.address}")
            host.run("swarm service create -d -p 8080:80 -- busybox httpd -f -h /etc")
        for docker_is_late in (True, False):
            for host in hosts:
                order(host, docker_is_late=docker_is_late)
            shut_down(*hosts)
            boot(*hosts)
            router.run(ROUTE)
            for host in hosts:
                host.run(NEIGHBOURS)
                fetch = "curl --noproxy '*' -fsm 2 http://198.18.1.1:8080/hostname"
                host.until(f"nsenter --net=/run/netns/n1 {fetch}")
                host.until("! nft list table inet overswarm-forward")
                assert "-P FORWARD DROP" in host.run("iptables -S FORWARD")
                assert host.attempt(ping("198.18.3.2")).returncode
            router.until(ping("198.18.2.2"))
            assert closed.attempt(ping("198.18.2.2")).returncode
