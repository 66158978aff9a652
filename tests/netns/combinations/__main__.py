"""Compares packets, ``swarm trace``, ``swarm flows`` and the doctor with a model.

Run it with ``make combinations``.

Twenty consecutive seeds share a random cluster, because building one costs most. Each seed draws
its own policy, protocols and trace, and some draw a breakage.

- ``model``: the clusters and policies, and what must happen in them. Add a feature here first.
- ``hosts`` builds a cluster, and ``traffic`` sends the packets.
- ``doctor`` runs the doctor, with and without one of the ``breakages``.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import json
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from netns.combinations import model
from netns.combinations.doctor import Doctor
from netns.combinations.hosts import CombinedCluster, Host
from netns.combinations.model import PROBES, TRACED, Cluster, Flow, Model, Policy
from netns.combinations.traffic import Result, Traffic

from agent.dataplane.kernel import path_probe
from agent.diagnostics import connections
from agent.fastpath import underlay
from swarm.process.log import configure
from swarmctl.diagnose.trace import trace
from swarmctl.flows.collect import Collector

SEEDS_PER_CLUSTER = 20
PATIENCE = 20.0
"""Seconds to wait for what must happen."""
CACHED = frozenset({"container", "virtual", "gateway", "ingress port"})
"""Kinds of paths with a shortcut."""
LONG_TALK = 20
"""Round trips of a connection that shows which path it takes."""
BURSTS, ATTEMPTS = 4, 3
"""Such a connection is tried in a few bursts, because an agent may empty the cache at any time."""
PAUSE = 1.0
"""Seconds between bursts. Each step of an agent's check empties the cache, and there are many."""
RESETS = 1
"""Packets of a TCP connection that a host receives even if the handshake skips it."""
BROKEN = 0.25
"""Share of the seeds with the doctor that also break something."""


class Comparison:
    """One running cluster. ``seen`` counts the kinds of things that were compared."""

    def __init__(self, site: CombinedCluster, traffic: Traffic, seen: Counter[str]) -> None:
        self._site, self._traffic, self._seen = site, traffic, seen
        self._cluster, self._collector = site.cluster, Collector()
        self._doctor = Doctor(site, traffic, seen, PATIENCE)

    def wait_until_connected(self) -> Iterator[str]:
        """Wait until routes, VIPs and published ports have propagated, without a policy."""
        open_, deadline = Model(self._cluster, Policy()), time.monotonic() + PATIENCE
        for client in (*self._cluster.boxes, None):
            paths = [path for path in open_.paths(client, "udp", 80) if path.receivers]
            while paths:
                results = [Result(path, 8) for path in paths]
                self._traffic.attempt(results, 0.2)
                paths = [result.path for result in results if not result.is_complete]
                if paths and time.monotonic() > deadline:
                    yield from (
                        f"without a policy: {each}" for each in results if not each.is_right
                    )
                    return
                time.sleep(0.2 if paths else 0)
        self._collector.poll(self._site)

    def differences(self, rng: random.Random) -> Iterator[str]:
        """Change the policy, try every path, and yield where the product and the model differ."""
        expected = Model(self._cluster, Policy.draw(rng, self._cluster))
        self._site.enforce(expected.policy)
        results: list[Result] = []
        for client in (*self._cluster.boxes, None):
            if batch := self._choose(rng, expected, client):
                self._traffic.attempt(batch, PATIENCE)
                results += batch
        yield from self._shortcuts(rng, results)
        yield from self._names(rng, expected)
        optional = set().union(*(result.path.possible for result in results))
        for path, target in self._choose_trace(rng, expected):
            yield from self._trace(path, target)
            self._traffic.hang_up()
            for probe in (("tcp", TRACED), ("icmp", 0)):
                optional.update(*(each.flows for each in expected.paths(path.client, *probe)))
        wrong = [f"packets: {result}" for result in results if not result.is_right]
        yield from wrong
        flows = set().union(*(result.path.flows for result in results))
        yield from self._flows(flows, optional, 0 if wrong else PATIENCE)
        self._seen.update(f"{each.path.kind}: {_outcome(each.path)}" for each in results)

    def diagnoses(self, seed: int, share: float) -> Iterator[str]:
        """Yield the doctor's mistakes under a seed's policy, which ``differences`` has enforced.

        Only this ``share`` of the seeds runs it. A larger share includes the same seeds.
        """
        rng = random.Random(f"doctor {seed}")
        is_chosen, is_broken = rng.random() < share, rng.random() < BROKEN
        if not is_chosen:
            return
        yield from self._doctor.false_alarms()
        yield from (f"doctor: {text}" for text in self._flows(set(), set(), 0))
        if is_broken:
            policy = Policy.draw(random.Random(seed), self._cluster)
            yield from self._doctor.misses(rng, Model(self._cluster, policy))
            self._site.enforce(Policy())
            yield from self.wait_until_connected()

    def _choose(
        self, rng: random.Random, expected: Model, client: model.Box | None
    ) -> list[Result]:
        """Return one protocol and port for each destination."""
        found: dict[object, list[model.Path]] = {}
        for probe in PROBES:
            for path in expected.paths(client, *probe):
                published = path.port if path.kind.endswith(" port") else 0
                found.setdefault((path.address, path.net, published), []).append(path)
        results = []
        for path in map(rng.choice, found.values()):
            size = 8
            if path.net and path.net.number and path.kind != "multicast":
                mtu = min(path.net.mtu or 1500, self._cluster.mtu) - 50
                size = rng.choice((8, mtu - (48 if ":" in path.address else 28), 3000))
            results.append(Result(path, size))
        return results

    def _shortcuts(self, rng: random.Random, results: list[Result]) -> Iterator[str]:
        """Repeat one working connection of each kind alone, and count what the routers forward."""
        kinds: dict[tuple[str, bool], list[model.Path]] = {}
        for path in (result.path for result in results):
            if path.kind in CACHED and path.protocol != "icmp" and path.receivers:
                hosts = {box.host for box in self._cluster.boxes if box.name in path.receivers}
                kinds.setdefault((path.kind, _first_host(path) in hosts), []).append(path)
        for path in map(rng.choice, kinds.values()):
            if problem := self._shortcut(path):
                yield f"fast path: {problem}"

    def _shortcut(self, path: model.Path) -> str:
        """Exactly those hosts on the way that have the fast path must take it."""
        hosts, is_fast = self._site.hosts, self._cluster.fast_path
        first = _first_host(path)
        for _ in _attempts():
            result = Result(path, 8, LONG_TALK)
            before = {host: host.forwarded() for host in hosts}
            self._traffic.attempt([result], PATIENCE)
            if not result.is_right or len(result.reached) != 1:
                return str(result)
            packets = {host.number: host.forwarded() - before[host] for host in hosts}
            (last,) = (box.host for box in self._cluster.boxes if box.name in result.reached)
            if all((packets[host] < LONG_TALK) == is_fast[host] for host in (first, last)):
                where = "one node" if first == last else "two nodes"
                self._seen[f"fast path: {path.kind}, {where}"] += is_fast[first] and is_fast[last]
                if first != last and is_fast[first] and is_fast[last]:
                    return self._tunnel(path, (hosts[first - 1], hosts[last - 1]))
                return ""
        return f"{path}: in {LONG_TALK} round trips, the hosts' routers forwarded {packets}"

    def _tunnel(self, path: model.Path, ends: Sequence[Host]) -> str:
        """A host with sealed routers must receive every packet, and any other no TCP handshake."""
        on_vpn = self._cluster.on_vpn
        if len(path.receivers) > 1 or (path.protocol == "tcp" and not underlay.has_tcx()):
            return ""
        for _ in _attempts():
            before = [host.datagrams() for host in ends]
            self._traffic.attempt([Result(path, 8, LONG_TALK)], PATIENCE)
            received = {h.number: h.datagrams() - n for h, n in zip(ends, before, strict=True)}
            most = RESETS if path.protocol == "tcp" else LONG_TALK // 2
            if all(n >= LONG_TALK if on_vpn[host] else n <= most for host, n in received.items()):
                for host in received:
                    kind = "sealed" if on_vpn[host] else "skipped"
                    self._seen[f"tunnel: {kind}, {path.protocol}"] += 1
                return ""
        return f"{path}: in {LONG_TALK} round trips, the hosts' stacks received {received}"

    def _names(self, rng: random.Random, expected: Model) -> Iterator[str]:
        for box in self._cluster.boxes:
            name, answers = rng.choice(list(expected.names(box).items()))
            found = self._traffic.resolve(box.name, name, PATIENCE)
            self._seen[f"name: {'answered' if found else 'unknown'}"] += 1
            if found not in answers:
                yield f"names: {box.name} resolves {name} to {found}, expected one of {answers}"

    def _choose_trace(
        self, rng: random.Random, expected: Model
    ) -> Iterator[tuple[model.Path, str]]:
        """Yield a path that can be traced without a timeout, with its target address or name."""
        kinds: dict[str, list[model.Path]] = {}
        for box in self._cluster.boxes:
            for path in expected.paths(box, "tcp", TRACED):
                if (path.receivers or path.refused) and path.receivers != {box.name}:
                    kinds.setdefault(path.kind, []).append(path)
        if kinds:
            path = rng.choice(kinds[rng.choice(sorted(kinds))])
            names = expected.names(path.client).items()
            name = next((name for name, answers in names if answers == [{path.address}]), "")
            yield path, name if name.startswith("app") and rng.random() < 0.5 else path.address

    def _trace(self, path: model.Path, target: str) -> Iterator[str]:
        failure = trace(self._site, path.client.name, target, path.port).failure
        self._seen[f"trace: {'fails' if failure else 'passes'}"] += 1
        causes = {"ingress": {"policy", "ingress"}, "other network": {"policy", "network"}}
        if path.receivers and failure:
            yield f"trace: {path} works, but the trace to {target} says: {failure.text}"
        elif path.refused and not (failure and failure.name in causes.get(path.kind, {"policy"})):
            yield f"trace: {path} is refused, but the trace to {target} says: {failure}"

    def _flows(self, flows: set[Flow], optional: set[Flow], seconds: float) -> Iterator[str]:
        found, deadline = set(), time.monotonic() + seconds
        while True:
            observed = self._collector.poll(self._site)
            yield from (f"flows: {gap.text}" for gap in observed.gaps)
            found |= {
                Flow(
                    observed.names[k.network_id], k.client, k.server, k.protocol, k.port, k.verdict
                )
                for k in (flow.key for flow in observed.new)
                if not k.client.startswith(("fe80:", "::"))  # a container's kernel joins groups
            }
            if flows <= found or time.monotonic() >= deadline:
                break
            time.sleep(0.2)
        yield from (f"flows: missing {flow}" for flow in sorted(flows - found))
        yield from (f"flows: unexpected {flow}" for flow in sorted(found - flows - optional))
        self._seen.update(f"flow: {flow.verdict}" for flow in flows)


def _attempts() -> Iterator[int]:
    for burst in range(BURSTS):
        time.sleep(PAUSE if burst else 0)
        yield from range(ATTEMPTS)


def _first_host(path: model.Path) -> int:
    """Return the host on which a connection enters a router."""
    return int(path.address.rpartition(".")[2]) if path.kind == "ingress port" else path.client.host


def _outcome(path: model.Path) -> str:
    return "passes" if path.receivers else "refused" if path.refused else "dropped"


def compare(
    number: int, seeds: list[int], seen: Counter[str], doctor_share: float
) -> tuple[int, list[str]] | None:
    """Try seeds in a new cluster; return the first failing seed and its differences."""
    cluster = Cluster(random.Random(f"cluster {number}"))
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="combinations")))
        site = CombinedCluster(cluster, directory, stack)
        traffic = stack.enter_context(contextlib.closing(Traffic(site.netns)))
        comparison = Comparison(site, traffic, seen)
        if found := list(comparison.wait_until_connected()):
            return seeds[0], [*found, *map(repr, cluster.apps)]
        for seed in seeds:
            found = list(comparison.differences(random.Random(seed)))
            if found := found or list(comparison.diagnoses(seed, doctor_share)):
                policy = Policy.draw(random.Random(seed), cluster)
                return seed, [
                    *found,
                    *map(repr, (*cluster.apps, cluster.fast_path, cluster.on_vpn, policy)),
                ]
            seen["seeds"] += 1
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--step", type=int, default=1, help="above 1, fewer seeds share a cluster")
    parser.add_argument("--doctor", type=float, default=1, help="share of the seeds that run it")
    options = parser.parse_args()
    configure(level="error")
    # Every packet of a trace is answered here, however busy the machine is.
    connections.TIMEOUT = path_probe.FIRST_TIMEOUT = PATIENCE
    path_probe.MIN_TIMEOUT = 1.0
    gc.freeze()
    seeds = range(options.first, options.first + options.seeds * options.step, options.step)
    seen, status = Counter[str](), 0
    for number, group in itertools.groupby(seeds, lambda seed: seed // SEEDS_PER_CLUSTER):
        if failed := compare(number, list(group), seen, options.doctor):
            repeat = f"to repeat: make combinations SEEDS=1 FIRST={failed[0]}"
            print(f"seed {failed[0]}:", *failed[1], repeat, sep="\n  ", file=sys.stderr, flush=True)
            status = 1
        if options.seeds > 100:
            print(
                f"{seen['seeds']} of {options.seeds} seeds have passed", file=sys.stderr, flush=True
            )
    print(json.dumps(dict(sorted(seen.items())), indent=2))
    return status


if __name__ == "__main__":
    sys.exit(main())
