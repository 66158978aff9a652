"""The example application under wrk, and pgbench between containers, beside a Docker swarm.

Each swarm has the proxy and the database on one host, and the web application on another. Both use
``dnsrr`` and a host-mode port, because Docker's virtual addresses and routing mesh need IPVS. Only
Overswarm enforces the stack's network policy. The swarms take turns.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from support.application.installation import Installation, site_on
from support.application.stack import WITHOUT_IPVS
from support.docker.docker_clients import docker_lab

from bench.rounds import alternate, compare, compare_times
from bench.table import Row, SkippedError, progress
from swarmctl.lab.engine import missing_programs

ROUNDS, SECONDS = 20, 1
CONNECTIONS, SESSIONS = 16, 4
OURS, PEER = "Overswarm", "Docker Swarm"
UNITS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}


def run() -> Sequence[Row]:
    if missing := missing_programs() + ([] if shutil.which("wrk") else ["wrk"]):
        raise SkippedError(f"needs {', '.join(missing)}")
    with _site(swarm_mode=False) as ours, _site(swarm_mode=True) as docker:
        reports = alternate({OURS: partial(_wrk, ours), PEER: partial(_wrk, docker)}, ROUNDS)
        rates, tails = zip(*reports[OURS], strict=True)
        peer_rates, peer_tails = zip(*reports[PEER], strict=True)
        rows = [
            compare("wrk: requests", rates, peer_rates, unit="/s", peer=PEER),
            compare_times("wrk: 99th percentile", tails, peer_tails, peer=PEER),
        ]
        for where, host in (("same node", "m1"), ("two nodes", "w1")):
            measure = partial(_transactions, host)
            rates = alternate(
                {OURS: partial(measure, ours), PEER: partial(measure, docker)}, ROUNDS
            )
            title = f"pgbench, select only: {where}"
            rows.append(compare(title, rates[OURS], rates[PEER], unit="/s", peer=PEER))
        return rows


@contextmanager
def _site(*, swarm_mode: bool) -> Iterator[Installation]:
    progress(f"deploying on {PEER if swarm_mode else 'Overswarm'}")
    with (
        docker_lab("bappd" if swarm_mode else "bappo", "m1", "w1") as hosts,
        site_on(hosts.lab, **WITHOUT_IPVS) as site,
    ):
        if swarm_mode:
            manager, worker = hosts.engines["m1"], hosts.engines["w1"]
            for host in hosts.engines:
                hosts.lab.kill(host)
            manager.docker("swarm", "init", f"--advertise-addr={manager.address}")
            token = manager.docker("swarm", "join-token", "-q", "worker").strip()
            worker.docker("swarm", "join", "--token", token, manager.address)
            site.stack.operator.socket = manager.socket
            site.stack.override(proxy={"volumes": [f"{manager.socket}:/var/run/docker.sock"]})
        else:
            hosts.form("m1", "w1")
        _install(site)
        yield site


def _install(site: Installation) -> None:
    def on(role: str) -> dict:
        return {"endpoint_mode": "dnsrr", "placement": {"constraints": [f"node.role=={role}"]}}

    stack, file = site.stack, site.stack.operator.home / "stack.yml"
    file.write_text(file.read_text().replace('ports: ["8000:8000"]', ""))  # no override removes it
    stack.override(
        proxy={"deploy": {"endpoint_mode": "dnsrr"}},
        backup={"deploy": {"endpoint_mode": "dnsrr"}},
        web={"deploy": on("worker")},
        db={
            "deploy": {
                **on("manager"),
                "labels": {"overswarm.allow": "5432 from web, backup, load"},
            }
        },
        load={
            "image": stack.postgres,
            "entrypoint": ["sleep", "3600"],
            "environment": {"PGHOST": "db", "PGUSER": "shop"},
            "secrets": ["db_password"],
            "networks": ["back"],
            "deploy": {"mode": "global", "endpoint_mode": "dnsrr"},
        },
    )
    stack.install()
    stack.wait(lambda: len(stack.running("load")) == 2, "the clients do not run")
    site.client.await_service(site.proxy("m1"))
    _pgbench(site, "m1", "--initialize")
    _wrk(site)  # opens the connections to the database


def _wrk(site: Installation) -> tuple[float, float]:
    """Return the requests per second, each with a database query, and their 99th percentile."""
    outside = ("nsenter", f"--net={site.lab.state.underlay_netns}")
    options = ("-t1", f"-c{CONNECTIONS}", f"-d{SECONDS}s", "--timeout=30s", "--latency")
    command = [*outside, "wrk", *options, f"http://{site.proxy('m1')}/orders"]
    report = subprocess.check_output(command, text=True, timeout=60)
    rate = re.search(r"Requests/sec: +([\d.]+)", report)
    tail = re.search(r"99% +([\d.]+)(\w+)", report)
    if not rate or not tail or "Non-2xx" in report or "Socket errors" in report:
        raise RuntimeError(f"requests have failed:\n{report}")
    return float(rate[1]), float(tail[1]) * UNITS[tail[2]]


def _transactions(host: str, site: Installation) -> float:
    options = ("--select-only", "--no-vacuum", f"--client={SESSIONS}", f"--time={SECONDS}")
    return float(_pgbench(site, host, *options).partition("tps = ")[2].split()[0])


def _pgbench(site: Installation, host: str, *options: str) -> str:
    docker = partial(site.stack.docker, socket=site.lab.state.engine_socket(host))
    script = 'PGPASSWORD=$(cat /run/secrets/db_password) exec pgbench "$@"'
    container = docker("ps", "--quiet", "--filter=name=shop_load")
    return docker("exec", container, "sh", "-c", script, "-", *options)
