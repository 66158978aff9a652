"""CPU time of the example application's requests and of pgbench, beside a Docker swarm.

Both swarms use ``dnsrr`` and a host-mode port, because Docker's virtual addresses and routing mesh
need IPVS. :mod:`bench.full_stack` has those. :mod:`bench.shop` describes the set-up, and
:mod:`bench.shop_load` the method.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter

from bench.ipvs import OURS, PEER
from bench.rounds import compare, limited
from bench.shop import two_shops
from bench.shop_load import Costs, cost, measure_load, requests, transactions
from bench.table import Row, SkippedError
from swarmctl.lab.engine import missing_programs

DEPLOYMENTS = 3
"""The cost differs by a few percent between deployments, which more rounds would not show."""
ROUNDS = 50
MANAGER, WORKER = attrgetter("manager"), attrgetter("worker")
LOADS = {
    "a request": partial(requests, entry=MANAGER),
    "a transaction of pgbench, same node": partial(transactions, client=MANAGER),
    "a transaction of pgbench, two nodes": partial(transactions, client=WORKER),
}


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    results: dict[str, list[Mapping[str, Costs]]] = {what: [] for what in LOADS}
    for _ in range(limited(DEPLOYMENTS)):
        with two_shops(full=False) as shops:
            for what, load in LOADS.items():
                results[what].append(measure_load(what, shops, load, ROUNDS))
    return [row for what, deployments in results.items() for row in _rows(what, deployments)]


def _rows(what: str, deployments: Sequence[Mapping[str, Costs]]) -> Iterator[Row]:
    yield cost(f"{what}, CPU time", deployments)
    for number, costs in enumerate(deployments, 1):
        yield cost(f"{what}, in deployment {number}", [costs])
    yield cost(f"{what}, without the daemons", deployments, "without_daemons")
    ours, theirs = ([costs[name].daemons for costs in deployments] for name in (OURS, PEER))
    yield compare(f"{what}, the daemons' share of a core", ours, theirs, unit="%", peer=PEER)
