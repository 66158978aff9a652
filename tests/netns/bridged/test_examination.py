"""What a node tells ``swarm trace`` about a bridge that another program has changed."""

from __future__ import annotations

from ipaddress import ip_address

from agent.dataplane import names


def test_each_fault_is_described_only_on_the_paths_that_it_breaks(segment):
    one, net = segment.one, segment.net
    by_ip = {str(end.addresses[0].ip): end for _, end in segment.world.endpoints.values()}
    source, local, remote = (by_ip[f"10.0.1.{number}"] for number in (2, 3, 4))
    port = names.port_name(source.id)
    tunnel = names.vxlan_name(net.vni_of(net.subnets[0]))

    def differences(target):
        facts = one.plane.examine_path(source.id, ip_address(target))
        assert facts.bridged
        return "; ".join(f"{found.kind}: {found.text}" for found in facts.differences)

    assert differences("10.0.1.4") == differences("10.0.1.3") == differences("224.0.0.5") == ""
    for command, text, is_local_too in (
        (f"ip link set {port} nomaster", f"interface: the bridge port {port} is missing", True),
        (f"ip link set {tunnel} nomaster", f"router: the bridge port {tunnel} is missing", True),
        (f"ip link set {names.BRIDGE} down", f"router: the bridge {names.BRIDGE} is", True),
        (
            f"bridge fdb del {remote.mac} dev {tunnel} master",
            f"router: the bridge's entry of {remote.mac} is missing",
            False,
        ),
        (
            f"ip neigh replace 10.0.1.4 lladdr {local.mac} nud permanent dev {names.RESPONDER}",
            f"router: the entry that answers ARP and NDP for 10.0.1.4 is {local.mac} instead of",
            False,
        ),
        (
            f"bridge fdb del {names.DEFAULT_MAC} dev {tunnel} self",
            f"forwarding: the entry that copies packets to {segment.two.vtep} is missing",
            False,
        ),
    ):
        one.in_router(net, command)
        assert text in differences("10.0.1.4"), command
        assert bool(differences("10.0.1.3")) is is_local_too, command
        one.plane.check()
        assert differences("10.0.1.4") == "", command
