"""What each container runtime sends, and what it gets back.

The requests were recorded or read in its source.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from agent.engines.cni import requests
from agent.networks import Attachment, AttachRequest, NetnsOwner
from agent.ports.hostports import MAX_PORTS
from swarm.errors import InvalidArgumentError, UnavailableError, WireError

ID = "1592ee5e08a0" + "6" * 52
NETNS = "/run/netns/netns-1"


def wire(fields: dict[str, str], content: object) -> bytes:
    """Return a request as the plugin sends it."""
    head = "\0".join(f"{name}={value}" for name, value in fields.items())
    return head.encode() + b"\0\0" + json.dumps(content).encode()


def read(fields: dict[str, str], content: object) -> requests.Request:
    return requests.read_untrusted(*requests.parse_untrusted(wire(fields, content)))


def cni(arguments: str = "", command: str = "ADD", container: str = ID, **options: Any) -> Any:
    fields = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": container,
        "CNI_NETNS": NETNS,
        "CNI_IFNAME": "eth0",
        "CNI_ARGS": arguments,
        "CNI_PATH": "/usr/lib/cni",
    }
    return read(
        fields,
        {"cniVersion": "1.0.0", "name": "blue", "type": "overswarm", "runtimeConfig": options},
    )


def attach(**changes: Any) -> AttachRequest:
    values: dict[str, Any] = {
        "target": "blue",
        "container_id": ID,
        "container_name": "web",
        "netns": NETNS,
        "interface": "eth0",
        "owner": NetnsOwner.OTHER,
    }
    return AttachRequest(**{**values, **changes})


def netavark(command: str, **changes: Any) -> requests.Request:
    """Podman 5.4 with netavark 1.14."""
    content = {
        "container_id": ID,
        "container_name": "web",
        "port_mappings": None,
        "network": {
            "dns_enabled": False,
            "driver": "overswarm",
            "id": "f" * 64,
            "internal": False,
            "ipv6_enabled": False,
            "name": "blue",
            "network_interface": None,
            "options": None,
            "ipam_options": {"driver": "none"},
            "subnets": None,
            "routes": None,
            "network_dns_servers": None,
        },
        "network_options": {
            "aliases": [ID[:12]],
            "interface_name": "eth0",
            "static_ips": None,
            "static_mac": None,
            "options": None,
        },
    }
    return read({"1": command, "2": NETNS}, content | changes)


PODMAN = "IgnoreUnknown=1;K8S_POD_NAME=web"
PORTS = [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": ""}]


def test_podman_4() -> None:
    request = cni(
        f"{PODMAN};MAC=02:00:00:00:00:AB;IP=10.0.1.7",
        aliases={"blue": ["api", ID[:12]]},
        portMappings=[*PORTS, {**PORTS[0], "hostPort": 53, "hostIP": "::1", "protocol": "udp"}],
    )
    assert request.attach == attach(
        ipv4="10.0.1.7",
        mac="02:00:00:00:00:ab",
        aliases=("api",),
        publish=("8080:80/tcp", "[::1]:53:80/udp"),
    )
    both = cni(PODMAN, ips=["10.0.1.7", "fd00::7"])
    assert both.attach == attach(ipv4="10.0.1.7", ipv6="fd00::7")


def test_podman_5() -> None:
    assert netavark("setup").attach == attach()
    ports = {"container_port": 80, "host_ip": "127.0.0.1", "host_port": 8080, "range": 2}
    request = netavark(
        "setup",
        port_mappings=[{**ports, "protocol": "tcp"}, {**ports, "range": 1, "protocol": "tcp,udp"}],
        network_options={
            "aliases": ["api"],
            "interface_name": "eth1",
            "static_ips": ["10.0.1.7"],
            "static_mac": "02:00:00:00:00:07",
        },
    )
    assert request.attach == attach(
        interface="eth1",
        aliases=("api",),
        ipv4="10.0.1.7",
        mac="02:00:00:00:00:07",
        publish=(
            "127.0.0.1:8080:80/tcp",
            "127.0.0.1:8081:81/tcp",
            "127.0.0.1:8080:80/tcp",
            "127.0.0.1:8080:80/udp",
        ),
    )
    gone = netavark("teardown")
    assert (gone.command, gone.container_id, gone.interface) == ("DEL", ID, "eth0")
    assert gone.attach is None


@pytest.mark.parametrize(
    "changes",
    [
        {"network": {"name": {}}},
        {"container_id": 7},
        {"container_name": ["web"]},
        {"network_options": {"interface_name": 1}},
        {"network_options": {"interface_name": "eth0", "aliases": [None]}},
    ],
)
def test_values_of_another_type_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError, match="malformed"):
        netavark("setup", **changes)


def test_ctr_names_a_container_by_its_id() -> None:
    request = cni(container="default-web").attach
    assert request is not None
    assert request.container_name == "web"
    assert len(request.container_id) == 64
    assert cni(command="DEL", container="default-web").container_id == request.container_id
    assert cni().attach == attach(container_name=ID[:12])


def test_nerdctl() -> None:
    request = cni("IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=web;IP=10.0.1.7", ips=["fd00::7/64"])
    assert request.attach == attach(ipv4="10.0.1.7", ipv6="fd00::7")


def test_kubernetes_pods() -> None:
    """CRI-O and containerd; a port without a number on the host is not published."""
    request = cni(
        f"IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID={ID}",
        portMappings=[*PORTS, {"hostPort": 0, "containerPort": 81, "protocol": "TCP"}],
        **{"io.kubernetes.cri.pod-annotations": {"overswarm/aliases": "api, db", "other": "x"}},
    )
    assert request.attach == attach(aliases=("api", "db"), publish=("8080:80/tcp",))


def test_nomad() -> None:
    request = cni(
        "IgnoreUnknown=true;NOMAD_JOB_ID=web;NOMAD_GROUP_NAME=api",
        container="0dc4cd8a-7f03-4ef4-a5b3-a6ac2a2b22d4",
        portMappings=[{**PORTS[0], "protocol": kind} for kind in ("tcp", "udp")],
    ).attach
    assert request is not None
    assert (request.container_name, request.aliases) == ("web", ("api",))
    assert request.publish == ("8080:80/tcp", "8080:80/udp")


def test_a_delete_needs_no_namespace() -> None:
    fields = {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": ID, "CNI_NETNS": "", "CNI_IFNAME": "eth0"}
    assert read(fields, {"cniVersion": "1.1.0", "name": "blue"}).container_id == ID


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ("IP=10.0.1", {}),
        ("", {"ips": ["10.0.1.2", "10.0.1.3"]}),
        ("", {"ips": 7}),
        ("", {"aliases": ["api"]}),
        ("", {"aliases": {"blue": [7]}}),
        ("", {"aliases": {"blue": ["x" * 300]}}),
        ("", {"portMappings": [{"hostPort": "8080", "containerPort": 80}]}),
        ("", {"portMappings": [{"containerPort": 80}]}),
        ("", {"portMappings": 7}),
        ("", {"mac": 7}),
    ],
)
def test_malformed_options_are_refused(arguments: str, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgumentError):
        cni(arguments, **options)


@pytest.mark.parametrize(
    "data",
    [b"", b"CNI_COMMAND=ADD", b"CNI_COMMAND=ADD\0\0{", b"CNI_COMMAND=ADD\0\0[]", b"1=setup\0\0{}"],
)
def test_malformed_requests_are_refused(data: bytes) -> None:
    with pytest.raises((WireError, InvalidArgumentError)):
        requests.read_untrusted(*requests.parse_untrusted(data))


def test_large_requests_are_refused() -> None:
    with pytest.raises(WireError, match="larger than"):
        requests.parse_untrusted(wire({"1": "create"}, "x" * requests.MAX_REQUEST))
    ports = {"container_port": 1, "host_ip": "", "host_port": 1, "protocol": "tcp"}
    request = netavark("setup", port_mappings=[{**ports, "range": 1 << 60}]).attach
    assert request is not None
    assert len(request.publish) == MAX_PORTS + 1  # which publishing them refuses


def test_results() -> None:
    attachment = Attachment(
        endpoint_id="e" * 64,
        attachment_id="t",
        network_id="n",
        target="blue",
        container_id=ID,
        container_name="web",
        netns=NETNS,
        interface="eth0",
        mac="02:42:0a:00:01:02",
        addresses=("10.0.1.2/24", "fd00::2/64"),
    )
    assert requests.result("1.0.0", attachment) == {
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "eth0", "mac": "02:42:0a:00:01:02", "sandbox": NETNS}],
        "ips": [
            {"address": "10.0.1.2/24", "interface": 0},
            {"address": "fd00::2/64", "interface": 0},
        ],
        "dns": {"nameservers": ["127.0.0.11"]},
    }
    assert requests.result("", attachment) == {
        "dns_server_ips": ["127.0.0.11"],
        "interfaces": {
            "eth0": {
                "mac_address": "02:42:0a:00:01:02",
                "subnets": [{"ipnet": "10.0.1.2/24"}, {"ipnet": "fd00::2/64"}],
            }
        },
    }


def test_failures_have_the_codes_of_cni() -> None:
    fields = {"CNI_COMMAND": "ADD"}
    with pytest.raises(requests.VersionError) as old:
        read(fields, {"cniVersion": "0.4.0", "name": "blue"})
    assert requests.failure(fields, old.value)["code"] == 1
    assert requests.failure(fields, InvalidArgumentError("x"))["code"] == 7
    later = requests.failure(fields, UnavailableError("no manager"))
    assert later == {"cniVersion": "1.0.0", "code": 11, "msg": "no manager"}
    assert requests.failure({"1": "setup"}, UnavailableError("x")) == {"error": "x"}
