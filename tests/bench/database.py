"""How long the example application accepts no write when its only database is replaced.

One host runs the same stack under Overswarm and then in Docker's swarm mode. Both do without
virtual addresses, which Docker does not have on every kernel.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Sequence

from support.application.client import longest_gap
from support.application.installation import Installation, site_on
from support.application.stack import WITHOUT_IPVS
from support.docker.docker_clients import docker_lab

from bench.table import Row, SkippedError, of_times, progress
from swarmctl.lab.engine import missing_programs

TURNS = 2


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    ours, docker = _measure(swarm_mode=False), _measure(swarm_mode=True)
    return [
        of_times(event, gaps, floor=statistics.median(docker[event]), floor_name="Docker Swarm")
        for event, gaps in ours.items()
    ]


def _measure(*, swarm_mode: bool) -> dict[str, list[float]]:
    gaps = defaultdict(list)
    with docker_lab("bdb", "m1") as hosts, site_on(hosts.lab, **WITHOUT_IPVS) as site:
        engine = hosts.engines["m1"]
        if swarm_mode:
            hosts.lab.kill("m1")
            site.stack.operator.socket = engine.socket
            site.stack.override(proxy={"volumes": [f"{engine.socket}:/var/run/docker.sock"]})
        site.stack.docker("swarm", "init", f"--advertise-addr={engine.address}")
        site.install()
        site.client.pause, site.client.timeout = 0.05, 1
        for event, cause in [("an update of the database", _update), ("a crash", _crash)] * TURNS:
            tasks = site.stack.running("db")
            with site.client.writing() as requests:
                cause(site)
                site.await_replacement("db", tasks)
            site.stack.await_update("db")
            gaps[event].append(longest_gap(requests))
            progress(f"{'Docker' if swarm_mode else 'Overswarm'}, {event}: {gaps[event][-1]:.1f} s")
        site.client.timeout = 60
        assert not site.client.lost()
    return gaps


def _update(site: Installation) -> None:
    site.stack.docker("service", "update", "--detach", "--force", "shop_db")


def _crash(site: Installation) -> None:
    site.stack.docker("kill", site.stack.docker("ps", "--quiet", "--filter=name=shop_db"))
