"""``swarm lab demo --encrypted``: the demo on an encrypted network, with a packet capture.

A second network is not encrypted, which shows that the capture works.
"""

from __future__ import annotations

import dataclasses
from typing import Final

from swarm.contract import VNI_OPTION
from swarmctl.lab.capture import Capture, PacketCounts
from swarmctl.lab.demo import PROGRAM, STEP_TIMEOUT, Demo, DemoFailedError, Steps
from swarmctl.lab.processes import wait_until
from swarmctl.lab.workloads import FORGED_SIZE

ROTATIONS: Final = 3
"""Number of key rotations needed to remove the initial key from the key ring."""

FORGED_PACKETS: Final = 20


class EncryptedDemo(Demo):
    introduction = (
        f"{Demo.introduction}\n"
        "One of the networks is encrypted. The demo captures the packets of w1 to check that."
    )
    encrypted_vni = plain_vni = 0

    def steps(self) -> Steps:
        return (
            ("Create a swarm of three hosts", self.create_swarm),
            ("Create an encrypted network and a plain one", self.create_network),
            ("Connect containers on different hosts", self.connect_containers),
            ("Send unencrypted packets from a host without keys", self.inject_packets),
            ("Rotate the keys under traffic", self.rotate_keys),
            ("Kill the daemon during a transfer", self.kill_daemon),
            ("Show all nodes and endpoints, then clean up", self.clean_up),
        )

    def create_network(self) -> None:
        self.swarm("m1", "network", "create", "--attachable", "--opt", "encrypted", "net1")
        self.swarm("m1", "network", "create", "--attachable", "net2")
        self.swarm("m1", "network", "create", "closed")
        self.encrypted_vni = int(self.inspect("net1")["Options"][VNI_OPTION])
        self.plain_vni = int(self.inspect("net2")["Options"][VNI_OPTION])
        self.say(
            f"net1 (VNI {self.encrypted_vni}) is encrypted, net2 (VNI {self.plain_vni}) is not"
        )
        result = self.attempt("w1", "process", "run", "--rm", "--network", "net1", "--", "true")
        if result.returncode:
            raise DemoFailedError(
                f"{result.stderr.strip().removeprefix('Error: ')}; run the demo with Debian's"
                " kernel in an emulated machine instead: make demo-encrypted"
            )

    def connect_containers(self) -> None:
        self.serve("w1", "web", "net1")
        self.serve("w1", "shop", "net2")
        self.idle("w2", "client", "net1", "net2")
        with Capture(self.lab.state, "w1") as capture:
            for target in ("web", "shop"):
                self.await_name("w2", "client", target)
                self.fetch("w2", "client", target)
        self.check_encryption(capture.counts)
        self.check(capture.counts.vxlan[self.plain_vni] > 0, "unencrypted packets of net2")

    def inject_packets(self) -> None:
        """Send forged VXLAN packets, which only the plain network may accept."""
        attacker = self.lab.add_bare("eve")
        target = self.lab.state.hosts["w1"].address
        member = self.lab.state.hosts["w2"].address
        self.say(
            f"the host eve ({attacker.address}) sends {FORGED_PACKETS} VXLAN packets for each"
            f" network to w1, with w2's address ({member})"
        )
        before = {name: self.local_network("w1", name).rx_bytes for name in ("net1", "net2")}
        for vni in (self.encrypted_vni, self.plain_vni):
            arguments = (target, member, str(vni), str(FORGED_PACKETS))
            result = self.lab.run("eve", *PROGRAM, "forge", *arguments)
            self.check(result.returncode == 0, "packets sent", result.stderr)

        def accepted(network: str) -> int:
            # The device also receives liveness probes, so its count of packets would be too high.
            return (self.local_network("w1", network).rx_bytes - before[network]) // FORGED_SIZE

        wait_until(
            lambda: accepted("net2") >= FORGED_PACKETS,
            seconds=STEP_TIMEOUT,
            what="net2 does not accept the packets",
        )
        self.say(f"net1 accepted {accepted('net1')} packets, net2 accepted {accepted('net2')}")
        self.check(accepted("net1") == 0, "no forged packets on net1")
        self.lab.remove_bare("eve")

    def rotate_keys(self) -> None:
        """Rotate the keys under UDP traffic, and check that nothing is lost or unencrypted."""
        self.start("w1", "echo", ("net1",), *PROGRAM, "echo", "9001")
        self.await_name("w2", "client", "echo")
        with Capture(self.lab.state, "w1") as capture:
            measure_loss = (*PROGRAM, "measure-loss", "echo", "9001", "600")
            self.start("w2", "traffic", ("net1",), *measure_loss)
            self._await_keys(capture.counts, 1)
            for number in range(ROTATIONS):
                # The managers refuse a rotation until the nodes have had time to apply the last
                # one.
                wait_until(
                    lambda: self.lab.run("m1", "swarm", "rotate-keys").returncode == 0,
                    seconds=STEP_TIMEOUT,
                    what="the keys cannot be rotated",
                )
                self.console.print("  [cyan]m1$[/] swarm rotate-keys")
                self._await_keys(capture.counts, number + 2)
            self.swarm("w2", "process", "stop", "--timeout", "60", "traffic")
            output: list[str] = []

            def has_output() -> bool:
                output[:] = self.lab.run("w2", "swarm", "process", "logs", "traffic").stdout.split()
                return bool(output)

            wait_until(has_output, seconds=STEP_TIMEOUT, what="the traffic did not stop")
        sent, answered = map(int, output[:2])
        self.check_encryption(capture.counts)
        self.say(f"{answered} of {sent} datagrams were answered during {ROTATIONS} key rotations")
        self.check(sent > 0 and answered == sent, "an answer to every datagram")

    def _await_keys(self, counts: PacketCounts, keys: int) -> None:
        """Wait until the capture shows ``keys`` different keys, each with one SPI per direction.

        Nodes that are late skip to the newest key, so each key must be in use before the next
        rotation.
        """
        wait_until(
            lambda: len(counts.spis) >= 2 * keys,
            seconds=STEP_TIMEOUT,
            what=lambda: f"packets have only {len(counts.spis)} different SPIs",
        )

    def kill_daemon(self) -> None:
        self.serve("w2", "db", "net2")
        self.idle("w1", "both", "net1", "net2")
        with Capture(self.lab.state, "w1") as capture:
            super().kill_daemon()
        self.check_encryption(capture.counts)

    def clean_up(self) -> None:
        self.swarm("w1", "process", "rm", "-f", "shop", "echo")
        self.swarm("w2", "process", "rm", "-f", "traffic")
        super().clean_up()

    def check_encryption(self, counts: PacketCounts) -> None:
        self.say(
            f"packets of w1: {counts.esp} encrypted, {counts.vxlan[self.encrypted_vni]}"
            f" unencrypted of net1, {counts.vxlan[self.plain_vni]} unencrypted of net2"
        )
        actual = str(dataclasses.asdict(counts))
        self.check(counts.esp > 0, "encrypted packets", actual)
        self.check(counts.vxlan[self.encrypted_vni] == 0, "no unencrypted packets of net1", actual)
        self.check(counts.fragments == 0, "no fragmented packets", actual)
