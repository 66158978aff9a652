"""The state that the web page shows, collected from a real cluster."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.lab.cluster import Lab
from swarmctl.ui.logs import MAX_BATCH
from swarmctl.ui.source import Source

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]


async def _first_state(source: Source, wanted: Any, seconds: float = 120.0) -> dict[str, Any]:
    """Return the first state that meets a condition."""
    state: dict[str, Any] = {}
    async with asyncio.timeout(seconds):
        while not state or not wanted(state):
            state = await source.next(state, seconds)
    return state


def _cut_paths(state: dict[str, Any]) -> list[Any]:
    return [problem for problem in state["problems"] if "trace" in problem]


def _cut(lab: Lab, host: str, address: str, *, on: bool) -> None:
    """Block the VXLAN packets of another host, as a firewall may."""
    table = "table inet blocked"
    rules = (
        f"{table} {{ chain input {{ type filter hook prerouting priority -400; "
        f"ip saddr {address} udp dport 4789 drop; }}; }}"
    )
    lab.run(host, "nft", rules if on else f"delete {table}")


async def test_the_page_follows_a_real_cluster() -> None:
    with clean_lab("ui") as lab:
        lab.up(workers=2)
        cluster = Cluster(lab)
        cluster.network("blue")
        for host in ("m1", "w1", "w2"):
            cluster.serve(host, f"web-{host}", "blue")
        socket = lab.state.run_dir("m1") / "swarm.sock"
        source = Source(socket)
        collecting = asyncio.create_task(source.run())
        try:
            state = await _first_state(source, lambda state: len(state["paths"]) == 3)
            names = {each["name"]: key for key, each in state["containers"].items()}
            assert names.keys() == {"web-m1", "web-w1", "web-w2"}
            hosts = {key: each["name"] for key, each in state["hosts"].items()}
            await _first_state(source, lambda state: not state["problems"])
            cluster.eventually_fetches("w1", "blue", "http://web-w2:8080/")
            await _first_state(
                source, lambda state: any(each["rate"] for each in state["paths"].values())
            )

            _cut(lab, "w2", lab.state.require("w1").address, on=True)
            state = await _first_state(source, _cut_paths)
            (problem,) = _cut_paths(state)
            assert {hosts[each] for each in problem["hosts"]} == {"w1", "w2"}
            state = await _first_state(
                source, lambda state: "table inet blocked" in str(state["problems"])
            )
            assert "chain input of table inet blocked" in _cut_paths(state)[0]["cause"]
            hops = await source.trace(names["web-w1"], names["web-w2"])
            assert "failed" in {each["status"] for each in hops}

            _cut(lab, "w2", "", on=False)
            state = await _first_state(source, lambda state: not state["problems"])
            assert [each["kind"] for each in state["events"] if "reach" in each["text"]][:2] == [
                "good",
                "bad",
            ]

            stack = ("--label", "com.docker.stack.namespace=shop")
            command = ("sh", "-c", "seq 30; echo no database >&2; exit 3")
            cluster.swarm("m1", "service", "create", "--name", "shop_api", *stack, "--", *command)
            state = await _first_state(
                source, lambda state: any("log" in each for each in state["services"].values())
            )
            (service,) = state["services"].values()
            assert (service["stack"], "3" in service["error"]) == ("shop", True)
            assert {"30", "no database"} < set(service["log"]["lines"])

            script = f"while sleep 1; do seq {5 * MAX_BATCH}; done"
            created = cluster.swarm("m1", "service", "create", "-d", "--", "sh", "-c", script)
            await _first_state(source, lambda state: created.strip() in state["services"])
            async with asyncio.timeout(120), aclosing(source.follow_logs(created.strip())) as log:
                async for batch in log:
                    if batch["skipped"]:
                        break
            assert len(batch["lines"]) == MAX_BATCH
            assert all(line["text"].isdecimal() for line in batch["lines"])
            (row,) = (await source.stats("service", created.strip()))["rows"]
            assert "iB / " in row["MemUsage"]
            assert (await source.stats("task", row["TaskID"]))["rows"][0]["Name"] == row["Name"]

            lab.kill("m1")
            await _first_state(source, lambda state: "cannot be read" in str(state["problems"]))
        finally:
            collecting.cancel()
            await asyncio.gather(collecting, return_exceptions=True)
