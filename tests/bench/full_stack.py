"""The example application with virtual addresses, the mesh and encryption, in an emulated machine.

Requests enter the routing mesh on the worker, and cross between the hosts three times: to the
proxy, to the web application and to the database. Both of the stack's networks are encrypted. The
method is that of :mod:`bench.application`, but the machine is that of :mod:`bench.ipvs`, so a
microsecond stands for 1,000 instructions.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from unittest import mock

from kernel import machine
from kernel.test_engine import prepare_kernel
from support.application import images

from bench.application import LOADS, WORKER
from bench.ipvs import _esp_bytes, run_emulated, use_aes_instructions
from bench.shop import two_shops
from bench.shop_load import cost, measure_load, requests
from bench.table import Row

ROUNDS = 20
MEMORY = 4096
"""MiB. The four engines keep their images in memory."""


def run() -> Sequence[Row]:
    with mock.patch.object(machine, "MEMORY", MEMORY):
        return run_emulated("bench.full_stack", SWARM_IMAGE_LAYERS=str(images.cache()))


def measure() -> list[Row]:
    loads = {**LOADS, "a request": partial(requests, entry=WORKER)}
    with two_shops(full=True) as shops:
        rows = [
            cost(f"emulated, {what}, CPU time", [measure_load(what, shops, load, ROUNDS)])
            for what, load in loads.items()
        ]
        for name, shop in shops.items():
            if _esp_bytes(shop.site.lab, shop.manager.host) < 100_000:
                raise RuntimeError(f"{name} has not encrypted the traffic")
        return rows


if __name__ == "__main__":  # in the emulated machine
    prepare_kernel()
    use_aes_instructions()
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in measure()]))
