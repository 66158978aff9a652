"""CPU time of the example application's requests and of pgbench, beside a Docker swarm.

Both swarms use ``dnsrr`` and a host-mode port, because Docker's virtual addresses and routing mesh
need IPVS. :mod:`bench.full_stack` has those. :mod:`bench.shop` describes the set-up, and
:mod:`bench.shop_load` the method.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from bench.shop import two_shops
from bench.shop_load import cost, requests, transactions
from bench.table import Row, SkippedError
from swarmctl.lab.engine import missing_programs

ROUNDS = 150
MANAGER, WORKER = attrgetter("manager"), attrgetter("worker")
LOADS = {
    "a request": partial(requests, entry=MANAGER),
    "a transaction of pgbench, same node": partial(transactions, client=MANAGER),
    "a transaction of pgbench, two nodes": partial(transactions, client=WORKER),
}


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with two_shops(full=False) as shops:
        return [cost(what, shops, load, ROUNDS) for what, load in LOADS.items()]
