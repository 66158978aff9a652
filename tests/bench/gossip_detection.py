"""Measures the detection time for dead nodes, and false positives, under packet loss.

Virtual time, default timing. A death is detected when every living node has declared the victim
dead. A false positive is a living node that another one declared dead; each sample watches the
cluster for a minute.
"""

from __future__ import annotations

import statistics

from support.gossip.simulation import Simulation

from agent.gossip import LAN
from agent.gossip.swim.lifeguard import Suspicion
from bench.table import Row

NETWORK = "net"
SIZES = {10: 5, 50: 5, 200: 2}
"""Nodes, and how many clusters of that size are watched."""
LOSSES = (0.0, 0.2)
WATCH = 60.0
LIMIT = 120.0


def sample(size: int, loss: float, seed: int) -> tuple[float, int, int]:
    """Return seconds to detect a death, false positives, and suspicions of living nodes."""
    sim = Simulation(seed, timing=LAN, loss=loss)
    hosts = sim.start_cluster(size, NETWORK)
    sim.run(WATCH)
    victim = sim.rng.choice(hosts)
    sim.kill(victim)
    start, living = sim.now, sim.living()
    lost = victim.node.name

    def detected() -> bool:
        found = (host.node.swim.members.get(lost) for host in living)
        return all(member is None or member.gone for member in found)

    sim.run(LIMIT, until=detected)
    took = sim.now - start
    downs, suspected = set(), 0
    for host in living:
        for line in host.log:
            if line.data.get("member") != lost:
                if line.event == "gossip.member.down":
                    downs.add((host.address, line.data["member"]))
                suspected += line.event == "gossip.member.suspected"
    return took, len(downs), suspected


def run() -> list[Row]:
    """Measure."""
    rows = []
    for size, seeds in SIZES.items():
        suspicion = Suspicion("", now=0.0, members=size, timing=LAN)
        for loss in LOSSES:
            samples = [sample(size, loss, seed) for seed in range(seeds)]
            times = [took for took, _, _ in samples]
            what = f"{size} nodes, {loss:.0%} loss"
            rows += [
                Row(
                    what=f"{what}: death detected by all",
                    value=statistics.median(times),
                    best=min(times),
                    worst=max(times),
                    count=len(times),
                    unit="s",
                    floor=suspicion.minimum,
                    floor_name="shortest suspicion",
                ),
                Row(
                    what=f"{what}: living nodes declared dead, in {len(samples)} minutes",
                    value=sum(downs for _, downs, _ in samples),
                    unit="cases",
                    goal="<= 0" if not loss else "",
                ),
                Row(
                    what=f"{what}: living nodes suspected, per node and minute",
                    value=sum(each for _, _, each in samples) / len(samples) / size / (WATCH / 60),
                    unit="cases",
                ),
            ]
    return rows
