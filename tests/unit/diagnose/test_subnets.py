"""What ``swarm doctor`` says about local networks that overlap overlay networks."""

from __future__ import annotations

from swarm.model import Annotations, IPAMConfig, IPAMOptions, Network, NetworkSpec
from swarm.reports.facts import NodeFacts
from swarm.reports.overlaps import SubnetOverlap
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.subnets import MAX_OVERLAPS, judge_subnets


def test_the_gateway_bridge_comes_first_and_the_overlay_gets_its_name() -> None:
    names = [*(f"project{number}" for number in range(MAX_OVERLAPS + 1)), "docker_gwbridge"]
    subnet = "10.0.1.0/24"
    overlaps = tuple(
        SubnetOverlap(
            engine="Docker", local_network=name, local_subnet=subnet, overlay_subnet=subnet
        )
        for name in names
    )
    network = Network(
        id="app",
        spec=NetworkSpec(annotations=Annotations(name="app")),
        ipam=IPAMOptions(configs=(IPAMConfig(subnet="10.0.0.0/16"),)),
    )
    facts = ClusterFacts(answers={"w1": NodeFacts(overlaps=overlaps)}, networks=[network], now=0)
    first, *others, last = judge_subnets(facts)
    assert first.text.startswith(
        "w1: the Docker network docker_gwbridge (10.0.1.0/24)"
        " overlaps the overlay network app (10.0.0.0/16)"
    )
    assert not first.is_note
    assert [check.is_note for check in others] == [True] * (MAX_OVERLAPS - 1)
    assert last.text == "w1: more overlaps with local networks: 2"
