"""Reading the sets in which a real kernel counts connections."""

from __future__ import annotations

import socket
import subprocess

import pytest

from agent.flows import kernel
from agent.flows.cursor import Cursor
from agent.policy import matches
from agent.policy.rules import TABLE
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables


class Reader:
    """Counts the UDP datagrams that are sent on ``lo``, with the sets and rules of a policy."""

    def __init__(self, nft, by_interface):
        self.nft, self.by_interface = nft, by_interface
        self.marker, self.cursor = "", Cursor()

    def create(self):
        ends = "oifname . {ip} daddr" if self.by_interface else "{ip} saddr . {ip} daddr"
        commands = [f"add table {TABLE}", f"delete table {TABLE}", f"add table {TABLE}"]
        commands += (f"add counter {TABLE} {name}" for name in ("refused", matches.UNRECORDED))
        for version in (4, 6):
            definition = matches.flow_set(
                "ifname" if self.by_interface else f"ipv{version}_addr", version
            )
            commands.append(f"add set {TABLE} refused{version} {{ type {definition}; }}")
        commands += [
            f"add chain {TABLE} record",
            f"add chain {TABLE} out {{ type filter hook output priority 0; }}",
        ]
        commands += (
            f"add rule {TABLE} record {rule}"
            for rule in matches.record_rules("refused", ends, "dport")
        )
        self.nft.run("\n".join([*commands, f"add rule {TABLE} out meta l4proto udp jump record"]))

    def read(self):
        marker, readings = kernel.read_table(self.nft, TABLE, self.marker, {"refused": self.cursor})
        if marker != self.marker:
            self.marker, self.cursor = marker, Cursor()
        reading = readings.get("refused")
        if reading is None or reading.counts is None:
            return {}, 0
        new, lost = self.cursor.advance(reading.total, reading.counts, 0)
        self.cursor.forget(reading.pruned)
        return {
            (key.server, key.protocol, key.port): each.connections for key, each in new.items()
        }, lost


def send(ports, address="127.0.0.1"):
    with socket.socket(
        socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM
    ) as sock:
        for port in ports:
            sock.sendto(b"", (address, port))


@pytest.fixture
def nft(netns):
    with in_netns(netns), Nftables() as opened:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield opened


@pytest.mark.parametrize("by_interface", [False, True])
def test_nothing_counts_twice_after_pruning_or_in_a_new_table(nft, by_interface, monkeypatch):
    monkeypatch.setattr(kernel, "PRUNE_ABOVE", 2)
    reader = Reader(nft, by_interface)
    assert reader.read() == ({}, 0)
    reader.create()
    send([53, 53])
    send([53], "::1")
    assert reader.read() == ({("127.0.0.1", "udp", 53): 2, ("::1", "udp", 53): 1}, 0)
    assert reader.read() == ({}, 0)
    send([54])
    assert reader.read() == ({("127.0.0.1", "udp", 54): 1}, 0)
    assert [each.port for each in reader.cursor.counts] == [54]
    send([53, 53])
    assert reader.read() == ({("127.0.0.1", "udp", 53): 2}, 0)
    reader.create()
    send([53] * 6)  # as many as the old table had counted
    assert reader.read() == ({("127.0.0.1", "udp", 53): 6}, 0)


@pytest.mark.long
def test_a_full_set_loses_connections_visibly_and_recovers(nft):
    reader = Reader(nft, by_interface=False)
    reader.create()
    send(range(1, matches.MAX_FLOWS + 11))
    new, lost = reader.read()
    assert (len(new), lost) == (matches.MAX_FLOWS, 10)
    send([60_000])
    assert reader.read() == ({}, 1)
    send([60_000])
    assert reader.read() == ({("127.0.0.1", "udp", 60_000): 1}, 0)
