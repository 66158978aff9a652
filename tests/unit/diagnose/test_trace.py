"""What the answers of the nodes mean."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from swarm import model
from swarm.model import TaskState
from swarm.reports.facts import (
    ConnectionFacts,
    DifferenceFacts,
    EndpointFacts,
    ListenerFacts,
    PathFacts,
    PolicyFacts,
    ProbeFacts,
)
from swarmctl.diagnose.check import Status, first_failure
from swarmctl.diagnose.paths.names import (
    Absence,
    Located,
    Names,
    choose_sources,
    explain_absence,
    judge_source,
    judge_target,
)
from swarmctl.diagnose.paths.path import Path, judge_outside, judge_path
from swarmctl.diagnose.paths.policy import judge_policy
from swarmctl.text import printable

LISTENER = ListenerFacts(protocol="tcp", address="0.0.0.0", port=80, process="nginx")


def end(number: int, **more: Any) -> Located:
    """Return container c``number`` on node w``number``."""
    values = {
        "endpoint_id": f"e{number}",
        "container_id": str(number) * 64,
        "container": f"c{number}",
        "state": "running",
        "network_id": "n1",
        "network": "blue",
        "addresses": (f"10.0.0.{number}",),
        "mac": f"02:42:0a:00:00:0{number}",
        "vtep": f"192.0.2.{number}",
        "listeners": (LISTENER,),
        **more,
    }
    return Located(node=f"w{number}", node_id=f"w{number}", endpoint=EndpointFacts(**values))


ONE, TWO = end(1), end(2)
NAMES = Names(source="c1", target="c2", sources=[ONE], targets=[TWO])
PROBE = ProbeFacts(answered=True, mtu=1500, device_mtu=1500, checksum_offload=True)
SILENT = ProbeFacts(device_mtu=1500)
WORKS = ConnectionFacts(milliseconds=1)
PATH = Path(
    source=ONE,
    target=TWO,
    port=80,
    there=PathFacts(mtu=1450, vtep="192.0.2.2", mac="02:42:0a:00:00:02"),
    back=PathFacts(mtu=1450, vtep="192.0.2.1", mac="02:42:0a:00:00:01"),
    probe=replace(PROBE, vtep="192.0.2.2"),
    probe_back=replace(PROBE, vtep="192.0.2.1"),
    ping=WORKS,
    full_ping=WORKS,
    connection=WORKS,
)
REFUSED = ConnectionFacts(error="Connection refused")


def test_everything_works() -> None:
    assert judge_source(NAMES).status is judge_target(NAMES).status is Status.OK
    assert {hop.status for hop in judge_path(PATH)} == {Status.OK}


@pytest.mark.parametrize(
    ("change", "fault", "words"),
    [
        ({"targets": []}, "unknown-name", "there is no container"),
        ({"targets": [], "silent": {"w3": "its agent does not answer"}}, "agent", "w3"),
        ({"targets": [], "limit": "it is a worker"}, "unknown-name", "cannot ask the others"),
        ({"targets": [], "services": {"c2": Absence.NOT_RUNNING}}, "not-running", "no task"),
        ({"targets": [], "services": {"c2": Absence.NO_NETWORK}}, "other-network", "ingress"),
        ({"targets": [], "services": {"c2": Absence.UNREPORTED}}, "unknown-name", "is running"),
        (
            {"targets": [], "services": {"c2": Absence.UNREPORTED}, "silent": {"w3": "silent"}},
            "agent",
            "w3",
        ),
        ({"targets": [end(2, endpoint_id="", state="exited")]}, "not-running", "exited"),
        ({"targets": [TWO, end(3)]}, "duplicate-name", "10.0.0.2 on w2, 10.0.0.3 on w3"),
        ({"targets": [end(2, network_id="n2", network="red")]}, "other-network", "red"),
        (
            {
                "targets": [end(2, network_id="n2", network="red")],
                "attachable": {"n2": False},
            },
            "not-attachable",
            "red",
        ),
        ({"resolved": ConnectionFacts(addresses=("10.0.0.9",))}, "unresolved-name", "10.0.0.9"),
    ],
)
def test_names(change: dict[str, Any], fault: str, words: str) -> None:
    check = judge_target(replace(NAMES, **change))
    assert (check.status, check.fault) == (Status.FAILED, fault)
    assert words in check.text
    assert check.fix


def test_a_service_without_endpoints_may_well_be_running() -> None:
    def absence(*networks, state=TaskState.RUNNING, desired=TaskState.RUNNING) -> Absence:
        attached = tuple(model.NetworkAttachment(network=network) for network in networks)
        status = model.TaskStatus(state=state)
        return explain_absence(
            [model.Task(status=status, desired_state=desired, networks=attached)]
        )

    blue = model.Network(driver_state=model.Driver(name="overlay"))
    ingress = replace(blue, spec=model.NetworkSpec(ingress=True))
    host = model.Network(driver_state=model.Driver(name="host"))
    assert absence() is absence(ingress) is absence(host) is Absence.NO_NETWORK
    assert absence(ingress, blue) is Absence.UNREPORTED
    assert absence(blue, state=TaskState.STARTING) is Absence.NOT_RUNNING
    assert absence(blue, desired=TaskState.SHUTDOWN) is Absence.NOT_RUNNING


def test_tasks_of_a_service_share_its_name() -> None:
    tasks = [end(number, service="c2", virtual_ips=("10.0.0.100",)) for number in (2, 3)]
    for target in ("c2", "10.0.0.100"):
        names = replace(NAMES, target=target, targets=tasks)
        assert judge_target(names).status is Status.OK
        assert len(names.pairs) == 2


def test_gossip_has_a_record_for_each_address_of_a_container() -> None:
    """So a container on a Docker engine with IPv4 and IPv6 looks like two endpoints."""
    both = [
        end(2, remote=True, container_id="", endpoint_id=key, addresses=(address,))
        for key, address in (("a", "10.0.0.2"), ("b", "fd00::2"))
    ]
    assert judge_target(replace(NAMES, targets=both)).status is Status.OK


DIFFERENCE = DifferenceFacts(kind="neighbour", text="something")


@pytest.mark.parametrize(
    ("change", "fault", "words"),
    [
        ({"errors": {"w2": "its agent does not answer"}, "back": None}, "agent", "w2"),
        ({"there": replace(PATH.there, differences=(DIFFERENCE,))}, "neighbour", "on w1"),
        ({"back": replace(PATH.back, differences=(DIFFERENCE,))}, "neighbour", "on w2"),
        ({"there": replace(PATH.there, vtep="")}, "stale", "does not know"),
        ({"there": replace(PATH.there, vtep="192.0.2.7")}, "stale", "192.0.2.7"),
        (
            {
                "there": replace(PATH.there, encrypted=True),
                "probe": replace(PROBE, encryption="pending"),
            },
            "handshake",
            "from w1 to w2",
        ),
        ({"probe": SILENT, "probe_back": SILENT}, "blocked", "nor in the other direction"),
        (
            {"probe": SILENT, "probe_back": replace(SILENT, heard=True)},
            "blocked",
            "from w2 do not arrive at w1",
        ),
        (
            {"probe": replace(SILENT, heard=True), "probe_back": SILENT},
            "blocked",
            "from w1 do not arrive at w2",
        ),
        (
            {"probe": SILENT, "probe_back": replace(SILENT, heard=True, drops=("rule x",))},
            "firewall",
            "on w2, rule x",
        ),
        (
            {
                "probe": SILENT,
                "probe_back": replace(SILENT, drops=("x of table overswarm-tunnel",)),
            },
            "stale",
            "does not know that w1 is one",
        ),
        ({"probe": replace(PROBE, mtu=1400, changed=True)}, "mtu", "above 1400 bytes from w1"),
        (
            {"probe_back": replace(PROBE, checksum_offload=False, changed=True)},
            "checksum",
            "card of w2",
        ),
        ({"ping": REFUSED}, "no-answer", "does not answer"),
        ({"full_ping": REFUSED}, "mtu", "not full-size ones"),
        ({"virtual": REFUSED}, "virtual-address", "refused"),
        ({"connection": REFUSED}, "no-answer", "port 80"),
        ({"connection": REFUSED, "port": 81}, "not-listening", "port 81/tcp, only on 80/tcp"),
        (
            {
                "connection": REFUSED,
                "target": end(2, listeners=(replace(LISTENER, address="127.0.0.1"),)),
            },
            "not-listening",
            "listens on port 80/tcp only at 127.0.0.1",
        ),
    ],
)
def test_paths(change: dict[str, Any], fault: str, words: str) -> None:
    failure = first_failure(judge_path(replace(PATH, **change)))
    assert failure is not None
    assert failure.fault == fault
    assert words in failure.text
    assert failure.fix


def test_two_containers_on_one_node() -> None:
    target = replace(TWO, node="w1", node_id="w1")
    path = replace(PATH, target=target, probe=None, probe_back=None)
    names = ["interface", "router", "other interface", "container", "process"]
    assert [hop.name for hop in judge_path(path)] == names


def test_a_known_problem_of_the_underlay_is_a_warning() -> None:
    """The agent has adapted its networks, so connections work."""
    hops = list(judge_path(replace(PATH, probe=replace(PROBE, mtu=1400))))
    assert first_failure(hops) is None
    assert [hop.fault for hop in hops if hop.status is Status.WARNING] == ["mtu"]


def test_nodes_that_cannot_be_asked_are_no_failure() -> None:
    """Docker engines, and all others if the command runs on a worker."""
    target = end(2, remote=True, listeners=())
    unasked = {"unasked": {"w2": "it runs a Docker engine"}, "probe": None, "back": None}
    unasked["probe_back"] = None
    hops = list(judge_path(replace(PATH, target=target, connection=None, port=0, **unasked)))
    assert first_failure(hops) is None
    assert [hop.name for hop in hops if hop.status is Status.UNKNOWN] == [
        "agent",
        "underlay",
        "process",
    ]


ON_A_WORKER = replace(
    PATH,
    target=end(2, remote=True, listeners=()),
    unasked={"w2": "it is a worker"},
    back=None,
    probe_back=None,
    port=0,
    connection=None,
    ping=REFUSED,
)


@pytest.mark.parametrize(
    ("change", "fault", "words"),
    [
        ({"probe": replace(SILENT, port=7789)}, "blocked", "allow UDP port 7789 between w1 and w2"),
        ({"probe": replace(SILENT, drops=("rule x",))}, "firewall", "on w1, accept UDP"),
        ({"probe": replace(PROBE, mtu=1400, changed=True)}, "mtu", "interfaces to 1400"),
        ({"probe": replace(PROBE, mtu=1199)}, "mtu", "Sessions and gossip need 1200 bytes"),
        ({}, "no-answer", "the cause is unknown, because w2 was not examined"),
        ({"probe": SILENT, "engines": {"w2"}}, "no-answer", "the cause is unknown"),
        (
            {"probe": SILENT, "ping": WORKS, "port": 81, "connection": REFUSED},
            "no-answer",
            "unknown",
        ),
    ],
)
def test_one_end_reports_only_what_it_has_tested(change, fault, words) -> None:
    failure = first_failure(judge_path(replace(ON_A_WORKER, **change)))
    assert failure.fault == fault
    assert words in failure.fix
    assert "container" not in failure.fix


def test_addresses_outside() -> None:
    assert judge_outside(NAMES, WORKS).status is Status.OK
    assert judge_outside(NAMES, REFUSED).fault == "outside"


def test_texts_of_other_nodes_cannot_control_the_terminal() -> None:
    assert printable("a\x1b[2Jb\nc✓") == "a?[2Jb?c✓"


def test_an_avoided_node_is_reported_beside_the_cause() -> None:
    hops = list(judge_path(replace(PATH, probe=replace(SILENT, avoided=True), probe_back=SILENT)))
    assert first_failure(hops).fault == "blocked"
    assert any("the tasks on w2 are avoided by w1" in hop.text for hop in hops)


def test_a_handshake_does_not_show_that_a_server_with_a_queue_accepts() -> None:
    target = end(2, listeners=(replace(LISTENER, waiting=3),))
    *_, process = judge_path(replace(PATH, target=target))
    assert (process.name, process.status) == ("process", Status.UNKNOWN)


def test_the_only_task_of_a_service_is_traced_to_itself() -> None:
    task = end(1, service="db")
    own = ConnectionFacts(addresses=task.endpoint.addresses)
    alone = Names(source="db", target="db", sources=[task], targets=[task], resolved=own)
    assert alone.pairs == [(task, task)]
    assert judge_target(alone).text == "db is the source itself"
    other = end(2, service="db")
    both = replace(alone, targets=[task, other])
    assert both.pairs == [(task, other)]
    assert judge_target(both).status is Status.OK


def test_a_task_that_reaches_itself_does_not_hide_the_refusal_of_its_peers() -> None:
    facts = PolicyFacts(mode="enforce", client="db", server="db", is_service=True, rule="itself")
    assert judge_policy(facts, "back", 80).status is Status.OK
    refusing = replace(facts, refuses_peers=True)
    check = judge_policy(refusing, "back", 80)
    assert (check.status, check.fault) == (Status.WARNING, "policy")
    assert "back refuses other replicas and one-off tasks of db" in check.text
    assert check.fix == "swarm service update --allow-add '80 from db' db"
    assert "would refuse" in judge_policy(replace(refusing, mode="audit"), "back", 80).text
    assert judge_policy(replace(refusing, is_service=False), "back", 80).status is Status.OK


def test_aliases_on_other_networks_do_not_make_a_name_ambiguous() -> None:
    task = end(1, service="db")
    aliased = [end(it, service=f"s{it}_db", network_id=f"n{it}") for it in (2, 3)]
    assert choose_sources("db", aliased) == aliased
    assert choose_sources("db", [*aliased, task]) == [task]
    names = Names(source="db", target="db", sources=[task], targets=[*aliased, task])
    assert judge_target(names).status is Status.OK
