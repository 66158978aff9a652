"""Packets that IPsec drops during encrypted bulk transfers on two emulated CPUs.

Each CPU numbers and encrypts the packets that it sends, so they can arrive out of order. The
receiver drops those that have fallen out of its replay window. An emulated CPU stands still
whenever its host runs something else, so a busy host provokes more reordering than real hardware.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from support.namespaces import conversations
from support.namespaces.overlay import Child, Overlay

from agent.dataplane.kernel import ipsec_errors
from bench import traffic
from bench.encrypted import KEYS
from bench.ipvs import run_emulated
from bench.table import Row, SkippedError

SECONDS = 10
CPUS = 2


def run() -> Sequence[Row]:
    traffic.require_tools()
    return run_emulated("bench.replay_window", count_instructions=False, cores=CPUS)


def count_errors(world: Overlay) -> Counter[str]:
    errors = Counter[str]()
    for node in world.nodes:
        errors.update(node.call(ipsec_errors.read))
    return errors


def measure(directory: Path) -> list[Row]:
    """Run one sender on each CPU at the same time, through the same association."""
    with closing(Overlay(directory)) as world:
        client, server, address = traffic.overlay(world, encrypted=True)
        for node in world.nodes:
            node.plane.set_keys(KEYS)
        world.await_associations()
        router = world.nodes[0].router(traffic.network_of(1))
        ports = {cpu: 5201 + cpu for cpu in range(CPUS)}
        listen = "".join(f"iperf3 -s -1 -D -p {port}; " for port in ports.values())
        is_ready = f'[ "$(ss -Hltn | wc -l)" = {CPUS} ] && break'
        server.sh(f"{listen}for i in $(seq 300); do {is_ready}; sleep 0.2; done")
        send = f"iperf3 -c {address} -t {SECONDS} -P 2"
        before = count_errors(world)
        client.sh("".join(f"taskset -c {c} {send} -p {p} & " for c, p in ports.items()) + "wait")
        errors = count_errors(world)
        errors.subtract(before)
        sent = conversations.statistics(client.netns)
        ordinary = conversations.forwarded(router)
    if not errors:
        raise SkippedError("needs a kernel with CONFIG_XFRM_STATISTICS")
    # With extended sequence numbers, a packet from before the window fails its integrity check.
    late = errors["XfrmInStateSeqError"] + errors["XfrmInStateProtoError"]
    counts = {
        "segments sent": sent["TcpOutSegs"],
        "packets that the sender's router forwarded": ordinary,
        "segments retransmitted": sent["TcpRetransSegs"],
        "dropped by the replay window": late,
        "dropped by IPsec for other reasons": errors.total() - late,
    }
    for period, counters in ("before", before), ("during", errors):
        counts |= {f"{name} {period} the transfer": count for name, count in (+counters).items()}
    return [Row(what=what, value=count, unit="packets") for what, count in counts.items()]


def main() -> None:
    """Measure in the guest and leave the rows in a file."""
    from kernel.conftest import Forked

    Child.spawn = staticmethod(Forked)  # type: ignore[assignment]  # starting Python anew takes seconds here
    rows = measure(Path("/tmp/bench"))
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in rows]), encoding="utf-8")


if __name__ == "__main__":
    main()
