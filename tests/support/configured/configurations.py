"""What administrators have on their hosts. The commands for each firewall come from the manual."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from support.configured import paths
from support.configured.paths import CLIENT, OWN, SERVER, STRANGER, WORKER, WORKER6, Path, inbound
from support.manual import example
from swarmctl.lab import state

GATEWAY = state.SUBNET[state.GATEWAY]


@dataclass(frozen=True, kw_only=True)
class Configuration:
    """Shell scripts for the worker, and how they change what is reachable."""

    name: str
    packages: str = ""
    """From the repository of ``deploy/testing/prepare-hosts.sh``."""
    once: str = ""
    """Applies it, with files that last."""
    unit: str = ""
    """Reads these files at boot."""
    at_boot: str = ""
    """Applies it until the next boot, and runs again then."""
    reload: str
    outside: str = ""
    """Runs on the gateway, for each boot. ``$worker`` is the worker's network namespace."""
    obstacle: str = ""
    """An earlier version that suits only Docker Swarm; ``swarm doctor`` must print its remedy."""
    opens: frozenset[Path] = frozenset()
    closes: frozenset[Path] = frozenset()


def write(path, text, redirection=">"):
    lines = "\n".join(line.strip() for line in text.strip().splitlines())
    return f"mkdir -p $(dirname {path}); cat {redirection} {path} <<'END'\n{lines}\nEND\n"


# Firewalls. As in a Docker swarm, rules for the host's own ports do not close published ones.

_HOSTS_OWN = inbound(STRANGER, paths.PRIVATE_OWN, paths.GOSSIP)

UFW = Configuration(
    name="ufw",
    once=f"{example('ufw')} ufw allow {OWN}/tcp; ufw default reject routed; ufw --force enable",
    unit="ufw.service",
    reload="ufw reload",
    closes=_HOSTS_OWN,
)

_PRIVATE = "10.0.0.0/8,172.16.0.0/12,192.168.0.0/16"
_UFW_DOCKER = f"""
    *filter
    :DOCKER-USER - [0:0]
    :ufw-user-forward - [0:0]
    -A DOCKER-USER -j ufw-user-forward
    -A DOCKER-USER -m conntrack --ctstate INVALID -j DROP
    -A DOCKER-USER -s {_PRIVATE} -j RETURN
    -A DOCKER-USER -d {_PRIVATE} -m conntrack --ctstate NEW -j DROP
    COMMIT
"""
UFW_DOCKER = Configuration(
    name="ufw-docker",
    once=write("/etc/ufw/after.rules", _UFW_DOCKER, ">>")
    + f"{example('ufw-docker')} ufw route allow from {CLIENT}; ufw reload",
    reload="systemctl restart ufw",
    closes=inbound(STRANGER, *{*paths.PUBLISHED, *paths.PUBLISHED_BY_IMAGE} - {paths.MESH}),
)

FIREWALLD = Configuration(
    name="firewalld",
    packages="firewalld",
    # Docker looks for firewalld only when it starts.
    once=f"""
        systemctl reload dbus; systemctl start firewalld
        firewall-cmd --permanent --add-port={OWN}/tcp
        {example("firewalld")}
        systemctl restart docker
    """,
    unit="firewalld.service",
    reload="firewall-cmd --reload",
    closes=_HOSTS_OWN,
)

_NFTABLES = example("nftables")
NFTABLES = Configuration(
    name="nftables.service",
    obstacle=write("/etc/nftables.conf", re.sub(r'.*"ovmesh0".*', "", _NFTABLES))
    + "systemctl enable --now nftables",
    once=write("/etc/nftables.conf", _NFTABLES) + "systemctl reload nftables",
    unit="nftables.service",
    # This flushes all tables, and Docker does not restore its own.
    reload="systemctl restart nftables; systemctl restart docker",
    closes=_HOSTS_OWN,
)

_NEW = "-m conntrack --ctstate NEW -j ACCEPT"
_DEFAULT_DROP = f"""
    for chain in INPUT OUTPUT; do
        iptables -P $chain DROP
        iptables -F $chain
        iptables -A $chain -m conntrack --ctstate INVALID -j DROP
        iptables -A $chain -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    done
    iptables -A INPUT -i lo -j ACCEPT
    iptables -A INPUT -p tcp --dport {OWN} {_NEW}
    iptables -A OUTPUT {_NEW}
    iptables -N DOCKER-USER || iptables -F DOCKER-USER
    {example("docker-user")}
"""
_STATEFUL = f"""
    {_DEFAULT_DROP}
    {example("iptables").replace("-j ACCEPT", _NEW)}
    iptables -I DOCKER-USER -s {STRANGER} -p tcp --dport 81 -j DROP
    iptables -I DOCKER-USER -m conntrack --ctstate INVALID -j DROP
    iptables -N REFUSE || {{ iptables -F REFUSE; iptables -D FORWARD -j REFUSE; }}
    iptables -A REFUSE -m limit --limit 1/hour -j LOG
    iptables -A REFUSE -j REJECT
    iptables -A FORWARD -j REFUSE
"""
STATEFUL_IPTABLES = Configuration(
    name="stateful iptables rules",
    at_boot=_STATEFUL,
    reload=_STATEFUL,
    closes=_HOSTS_OWN | inbound(STRANGER, paths.PRIVATE_MESH, paths.PRIVATE_HOST_MODE),
)

SAVED_LEGACY_IPTABLES = Configuration(
    name="iptables-legacy with netfilter-persistent",
    packages="iptables-persistent",
    once=f"""
        update-alternatives --set iptables /usr/sbin/iptables-legacy
        update-alternatives --set ip6tables /usr/sbin/ip6tables-legacy
        nft flush ruleset
        iptables -P FORWARD DROP
        systemctl restart docker
        {_DEFAULT_DROP}
        {example("iptables")}
        netfilter-persistent save
    """,
    unit="netfilter-persistent.service",
    # The saved rules include Docker's, which may be out of date.
    reload="netfilter-persistent reload; systemctl restart docker",
    closes=_HOSTS_OWN | inbound(STRANGER, paths.PRIVATE_MESH),
)

_JAIL = f"""
    [sshd]
    enabled = false
    {example("fail2ban")}
"""
_FAILED_LOGIN = (
    '$(date "+%Y/%m/%d %T") [error] 1#1: *1 user \\"admin\\": password mismatch,'
    f' client: {STRANGER}, server: shop, request: \\"GET / HTTP/1.1\\", host: \\"shop\\"'
)
FAIL2BAN = Configuration(
    name="fail2ban",
    packages="fail2ban",
    once=write("/etc/fail2ban/jail.local", _JAIL)
    + f"""
        mkdir /var/log/nginx
        for _ in 1 2 3 4 5 6; do echo "{_FAILED_LOGIN}"; done > /var/log/nginx/error.log
        systemctl start fail2ban
    """,
    at_boot="iptables -N DOCKER-USER || true",
    unit="fail2ban.service",
    reload="fail2ban-client reload --restart",
    closes=inbound(STRANGER, paths.MESH),
)

# Programs that manage the network

_NETWORK = f"""
    [Match]
    Name=eth0
    [Network]
    Address={WORKER}/24
    Address={WORKER6}/64
    Gateway={GATEWAY}
    LinkLocalAddressing=no
"""
_DHCP_ELSEWHERE = "[Match]\nType=ether\nName=!veth* eth* docker*\n[Network]\nDHCP=yes"
_FLUSH_FIRST = "[Service]\nExecStartPre=+ip address flush dev eth0"
"""Version 252 fails if the interface already has the lab's address."""
_ONLINE = "/lib/systemd/systemd-networkd-wait-online"
"""This would also wait for any interface of ours that networkd had taken over."""
NETWORKD = Configuration(
    name="systemd-networkd",
    once=write("/etc/systemd/network/10-eth0.network", _NETWORK)
    + write("/etc/systemd/network/89-ethernet.network", _DHCP_ELSEWHERE)
    + write("/etc/systemd/system/systemd-networkd.service.d/flush.conf", _FLUSH_FIRST)
    + f"systemctl enable --now systemd-networkd; {_ONLINE}",
    unit="systemd-networkd.service",
    reload=f"systemctl restart systemd-networkd; {_ONLINE}",
)

RESOLVED = Configuration(
    name="systemd-resolved",
    packages="systemd-resolved",
    once=f"""
        echo DNS={SERVER} >> /etc/systemd/resolved.conf
        systemctl reload dbus; systemctl restart systemd-resolved
        grep 127.0.0.53 /etc/resolv.conf
    """,
    unit="systemd-resolved.service",
    reload="systemctl restart systemd-resolved",
)

_WITHOUT_DOCKERS = "[keyfile]\nunmanaged-devices=interface-name:veth*"
"""In place of a rule for udev, which these hosts lack."""
NETWORK_MANAGER = Configuration(
    name="NetworkManager",
    packages="network-manager",
    once=write("/etc/NetworkManager/conf.d/docker.conf", _WITHOUT_DOCKERS)
    + f"""
        systemctl reload dbus; systemctl start NetworkManager
        nmcli connection add type ethernet con-name uplink ifname eth0 \
            connection.autoconnect-priority 1 \
            ip4 {WORKER}/24 gw4 {GATEWAY} ipv4.dns {SERVER} ip6 {WORKER6}/64
        nmcli connection up uplink
    """,
    unit="NetworkManager.service",
    reload="systemctl restart NetworkManager; nm-online -s; nmcli connection up uplink",
)

# Routing

_STRICT = "for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 > $filter; done"
STRICT_REVERSE_PATH = Configuration(name="strict rp_filter", at_boot=_STRICT, reload=_STRICT)


def _tunnel(own, other, interface, peer):
    """Return a command that prints the file of one end; ``own`` and ``other`` make the keys."""
    return f"""printf '%s\\n' '[Interface]' PrivateKey={own * 43}= {interface} \
        '[Peer]' PublicKey=$(echo {other * 43}= | wg pubkey) AllowedIPs=0.0.0.0/0 {peer}"""


WG_QUICK = Configuration(
    name="wg-quick for all traffic",
    packages="wireguard-tools wireguard-go",
    outside=f"""
        mount -t tmpfs none /run
        ip link delete wg0 || true
        {_tunnel("E", "I", "Address=10.200.0.1/24 ListenPort=51820 Table=off", "")} > /run/wg0.conf
        wg-quick up /run/wg0.conf
    """,
    once=f"""
        {_tunnel("I", "E", "Address=10.200.0.2/24", f"Endpoint={GATEWAY}:51820")} \
            > /etc/wireguard/wg0.conf
        systemctl enable --now wg-quick@wg0
    """,
    unit="wg-quick@wg0.service",
    reload="systemctl restart wg-quick@wg0",
    opens=inbound("10.200.0.1", paths.MESH, paths.REMOTE_MESH, OWN, target="10.200.0.2"),
)

_SECOND_UPLINK = """
    timeout 60 sh -c 'until ip link set eth1 up; do sleep 0.2; done'
    ip address add 100.64.0.2/24 dev eth1
    ip route add default via 100.64.0.1 table 2
    ip rule add from 100.64.0.2 table 2
    ip rule add fwmark 2 table 2
    iptables -t mangle -A PREROUTING -i eth1 -m conntrack --ctstate NEW -j CONNMARK --set-mark 2
    iptables -t mangle -A PREROUTING ! -i eth1 -j CONNMARK --restore-mark
"""
TWO_UPLINKS = Configuration(
    name="two uplinks",
    # The first provider drops packets with the second one's addresses.
    outside=f"""
        ip link delete second || true
        ip link add second up type veth peer name eth1 netns $worker
        ip address add 100.64.0.1/24 dev second
        iptables-nft -A INPUT -i {state.BRIDGE} -s 100.64.0.2 -j DROP
    """,
    at_boot=_SECOND_UPLINK,
    reload=f"""
        ip rule flush table 2; ip address flush dev eth1; iptables -t mangle -F PREROUTING
        {_SECOND_UPLINK}
    """,
    opens=inbound(CLIENT, *paths.PUBLISHED, *paths.PUBLISHED_BY_IMAGE, OWN, target="100.64.0.2"),
)

# Underlays


def _underlay(device, lower, create):
    """Move the host's addresses to a new device, which a reload creates again, as ifupdown does."""
    script = f"""
        ip address flush dev {lower}
        mac=$(ip -brief link show {lower} | awk '{{print $3}}')
        {create}
        ip link set {device} address $mac up
        ip address add {WORKER}/24 dev {device}
        ip address add {WORKER6}/64 dev {device} nodad
        ip route add default via {GATEWAY}
    """
    return Configuration(name=device, at_boot=script, reload=f"ip link delete {device}{script}")


BRIDGE = _underlay("br0", "eth0", "ip link add br0 type bridge; ip link set eth0 master br0")
BOND = _underlay(
    "bond1",
    "eth0",
    """
    ip link add bond1 type bond mode active-backup
    ip link set eth0 down
    ip link set eth0 master bond1
    """,
)
VLAN_ON_BOND = replace(
    _underlay("vlan7", "bond1", "ip link add vlan7 link bond1 type vlan id 7"),
    outside=f"""
        ip link set h-w1 nomaster
        ip link add tagged link h-w1 up master {state.BRIDGE} type vlan id 7
    """,
)
