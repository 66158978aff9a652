"""Traffic continues and nodes reconnect when managers, agents and engines crash and restart."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
from support.docker.mixed import Mixed
from support.security.renewal import hellos, nearly_expired, stored

from swarm.api.docker.swarmkit import types_pb2
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.interop, pytest.mark.long]


def test_manager_killed_and_back(mixed: Mixed, network: str) -> None:
    """Killing our only manager loses no ping; engines reconnect, and addresses stay unique."""
    target = mixed.serve("w1", "base", network)
    first = mixed.idle("d1", "rover", network)
    mixed.eventually_pings("d1", "rover", "base")
    with mixed.lossless_ping("d1", "rover", target):
        mixed.cluster.lab.kill("m1", manager_only=True)
        # The same names answer while there is no manager.
        assert mixed.pings("d1", "rover", "base")
        mixed.cluster.lab.await_ready("m1", 4)
        second = mixed.idle("d2", "fresh", network)
        mixed.eventually_pings("d2", "fresh", "base")
    assert len({target, first, second}) == 3
    assert {task.networks[0].addresses[0].split("/")[0] for task in mixed.tasks(network)} == {
        target, first, second,
    }  # fmt: skip


@pytest.mark.release
def test_manager_frozen_for_longer_than_the_heartbeats(mixed: Mixed, network: str) -> None:
    """After a manager is suspended and resumed, engines work with it again without a restart."""
    # An engine sends heartbeats only once it has a session, which an attachment proves.
    mixed.idle("d1", "sleeper", network)
    mixed.idle("d2", "dozer", network)
    logs = {engine.log: len(engine.log.read_text()) for engine in mixed.engines.values()}
    mixed.cluster.lab.pause("m1")
    try:
        wait_until(
            lambda: all("heartbeat to manager" in log.read_text()[at:] for log, at in logs.items()),
            seconds=40,
            what=lambda: (
                "the engines do not notice that nobody answers:\n"
                + "\n".join(f"{log}: {log.read_text()[at:]}" for log, at in logs.items())
            ),
        )
    finally:
        mixed.cluster.lab.resume("m1")
    mixed.cluster.lab.await_ready("m1", 4)
    mixed.idle("d2", "waker", network)
    mixed.eventually_pings("d2", "waker", "sleeper")


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_engine_restarted(mixed: Mixed, network: str, number: signal.Signals) -> None:
    """After an engine restart, containers reattach, names are updated, and nothing leaks."""
    mixed.serve("d1", "phoenix", network, flags=("--restart", "always"))
    mixed.idle("w1", "watch", network)
    mixed.idle("d2", "other", network)
    mixed.eventually_pings("w1", "watch", "phoenix")
    mixed["d1"].stop(number)
    assert mixed.pings("d2", "other", "watch"), "the others are not disturbed"
    mixed["d1"].start()
    mixed.await_state("d1", types_pb2.NODE_STATE_READY)
    wait_until(
        lambda: bool(mixed.address("d1", "phoenix", network)),
        seconds=60,
        what=lambda: mixed["d1"].docker("ps", "-a") + mixed["d1"].log.read_text()[-8000:],
    )
    for host, container in (("w1", "watch"), ("d2", "other")):
        mixed.eventually_pings(host, container, "phoenix")
        wait_until(
            lambda host=host, container=container: (
                mixed.page(host, container, "http://phoenix:8080/")  # type: ignore[misc]
                == "hello from docker\n"
            ),
            seconds=60,
            what=lambda: "no page from the restarted engine",
        )
    wait_until(
        lambda: len(mixed.tasks(network)) == 3,
        seconds=30,
        what=lambda: f"one task a container, not {len(mixed.tasks(network))}",
    )


@pytest.mark.release
def test_our_agent_restarted(mixed: Mixed, network: str) -> None:
    """Killing and restarting our agent disturbs neither an engine's pings nor name resolution."""
    target = mixed.serve("w1", "rock", network)
    mixed.idle("d1", "wave", network)
    lab = mixed.cluster.lab
    mixed.eventually_pings("d1", "wave", "rock")
    with mixed.lossless_ping("d1", "wave", target):
        # An engine removes its routes to a node that is silent for about 5 s. So that the speed of
        # this machine does not decide the outcome, the other nodes' failure detectors stand still
        # until the new agent gossips.
        with mixed["d1"].paused(), mixed["d2"].paused():
            lab.pause("m1")
            try:
                lab.kill("w1")
                log = lab.state.log("w1")
                starts = log.read_text().count("gossip.started")
                lab.start("w1")
                wait_until(
                    lambda: log.read_text().count("gossip.started") > starts,
                    seconds=60,
                    what="the new agent does not gossip",
                )
            finally:
                lab.resume("m1")
        assert mixed.address("w1", "rock", network) == target
        lab.await_ready("m1", 4)
        mixed.idle("w1", "pebble", network)
        mixed.eventually_pings("d1", "wave", "pebble")  # so the engine hears the new agent
    assert mixed.pings("d1", "wave", "rock")
    mixed.idle("d2", "later", network)
    mixed.eventually_pings("w1", "rock", "later")


@pytest.mark.release
def test_certificate_renewal_and_what_comes_after(
    mixed: Mixed, network: str, tmp_path: Path
) -> None:
    """An engine renews its expiring certificate with us, and is then served without ALPN."""
    engine, lab = mixed["d1"], mixed.cluster.lab
    cluster, nodes = stored(lab, "m1", tmp_path)
    node = nodes[mixed.nodes()["d1"].id]
    path = engine.folder / "data/swarm/certificates/swarm-node.crt"
    engine.stop()
    ending = nearly_expired(cluster, node)
    path.write_bytes(ending)
    engine.start()
    wait_until(
        lambda: path.read_bytes() != ending,
        seconds=30,
        what=lambda: f"the engine does not renew: {engine.log.read_text()[-2000:]}",
    )
    mixed.await_state("d1", types_pb2.NODE_STATE_READY)
    renewed = mixed.nodes()["d1"]
    assert renewed.id == node.id
    assert path.read_bytes().startswith(renewed.certificate.certificate.strip()[:200])
    assert renewed.certificate.role == types_pb2.NODE_ROLE_WORKER
    with hellos(lab, "d1") as offered:
        lab.kill("m1", manager_only=True)
        lab.await_ready("m1", 4)
        wait_until(lambda: bool(offered), seconds=60, what=lambda: "d1 does not call again")
        mixed.idle("d1", "veteran", network)
    assert not any(offered), "this engine gives up ALPN after a renewal; if not, the trap is gone"
    mixed.idle("w1", "youngster", network)
    mixed.eventually_pings("w1", "youngster", "veteran")
    assert (
        json.loads(engine.docker("info", "--format", "{{json .Swarm}}"))["LocalNodeState"]
        == "active"
    )
