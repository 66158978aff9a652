"""Deploys the example application on Overswarm and on a Docker swarm, each with two hosts.

The manager has the proxy and the database, and the worker has the web application, so a request
crosses between the hosts twice. Both have an idle container from which ``pgbench`` can run.
Only Overswarm enforces the stack's network policy.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from support.application.client import Client
from support.application.installation import Installation
from support.application.operator import Operator
from support.application.registry import Registry
from support.application.stack import WITHOUT_IPVS, Stack
from support.docker.mixed import engine_lab

from bench.ipvs import OURS, PEER, form_ours, form_theirs
from bench.table import progress
from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.engine import DockerEngine, destroy_engines, start_engines

HOSTS = {OURS: ("m1", "w1"), PEER: ("d1", "d2")}


@dataclass(frozen=True)
class Shop:
    site: Installation
    manager: DockerEngine
    worker: DockerEngine


@contextmanager
def two_shops(*, full: bool) -> Iterator[Mapping[str, Shop]]:
    """Provide both installations by the name of their swarm.

    Args:
        full: use virtual addresses, the routing mesh and encrypted networks. They need a kernel
            with IPVS and ESP. Otherwise, use ``dnsrr`` and a host-mode port.
    """
    with engine_lab("shop") as lab, ExitStack() as stack:
        lab.forks_daemons = full  # starting Python is slow in an emulated machine
        lab.build(HOSTS[OURS])
        for host in HOSTS[PEER]:
            lab.add_bare(host)
        engines = start_engines(lab, HOSTS[OURS] + HOSTS[PEER])
        stack.callback(destroy_engines, engines.values())
        form_ours(lab)
        form_theirs(*(engines[host] for host in HOSTS[PEER]))
        registry = stack.enter_context(Registry(lab.state))
        sockets = {OURS: lab.state.run_dir("m1") / DOCKER_SOCKET, PEER: engines["d1"].socket}
        shops = {}
        for name, hosts in HOSTS.items():
            progress(f"deploying on {name}")
            operator = stack.enter_context(Operator(sockets[name], root=True))
            client = Client(lab.state.underlay_netns, [])
            site = Installation(lab, Stack(operator, registry), client)
            if name == PEER:
                site.stack.override(proxy={"volumes": [f"{sockets[name]}:/var/run/docker.sock"]})
            _configure(site.stack)
            (_use_mesh_and_encryption if full else _avoid_ipvs)(site.stack)
            site.stack.install()
            _await_clients(site.stack)
            client.await_service(site.proxy(hosts[0]))
            _reset_orders(engines[hosts[0]])
            shops[name] = Shop(site, *(engines[host] for host in hosts))
        yield shops


def _configure(stack: Stack) -> None:
    def on(role: str) -> dict:
        return {"placement": {"constraints": [f"node.role=={role}"]}}

    allowed = {"overswarm.allow": "5432 from web, backup, load"}
    _edit(stack, "healthcheck:", "x-healthcheck:")  # they are no part of a request
    stack.override(
        web={"deploy": on("worker")},
        db={"deploy": {**on("manager"), "labels": allowed}},
        load={
            "image": stack.postgres,
            "entrypoint": ["sleep", "86400"],
            "environment": {"PGHOST": "db", "PGUSER": "shop"},
            "secrets": ["db_password"],
            "networks": ["back"],
            "deploy": {"mode": "global"},
        },
    )


def _avoid_ipvs(stack: Stack) -> None:
    _edit(stack, 'ports: ["8000:8000"]', "")
    stack.override(**WITHOUT_IPVS)
    for service in ("proxy", "web", "backup", "load"):
        stack.override(**{service: {"deploy": {"endpoint_mode": "dnsrr"}}})


def _use_mesh_and_encryption(stack: Stack) -> None:
    _edit(stack, ", mode: host}", "}")
    for network in ("front", "back"):
        _edit(stack, f"\n  {network}:\n", f'\n  {network}:\n    driver_opts: {{encrypted: ""}}\n')


def _edit(stack: Stack, old: str, new: str) -> None:
    """Change the stack file itself, for what a second file cannot override."""
    file = stack.operator.home / "stack.yml"
    text = file.read_text()
    if old not in text:
        raise RuntimeError(f"stack.yml no longer has {old!r}")
    file.write_text(text.replace(old, new))


def _reset_orders(engine: DockerEngine) -> None:
    """Give every installation the same page. Waiting for it has stored a varying number of rows."""
    database = engine.docker("ps", "--quiet", "--filter=name=shop_db").strip()
    statements = "TRUNCATE orders; INSERT INTO orders SELECT generate_series(1, 10)"
    engine.docker("exec", database, "psql", "-Ushop", "-c", statements)


def _await_clients(stack: Stack) -> None:
    stack.wait(lambda: len(stack.running("load")) == 2, "the containers for pgbench do not run")
