"""Which of Docker's networks stay bridged, and what the user is told about it."""

from __future__ import annotations

import time

import pytest
from support.docker.docker_files import network, service, state_of, task

from manager.migrate.convert import convert
from swarm.api.docker.swarmkit import types_pb2
from swarm.contract import TASK_LABEL
from swarm.docker.network_choice import NetworkChoice, has_net_admin
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.settings.bridging import asks_for_bridge
from swarm.settings.network_options import is_bridged
from swarmctl.migrate import bridging
from swarmctl.migrate.journal import Journal, Plan, Record

L2 = "overswarm.l2"
POLICY = {"overswarm.policy": "audit"}


def lan(options=None, labels=None, **spec):
    made = network("lan", **spec)
    made.spec.annotations.labels.update(labels or {})
    for key, value in (options or {}).items():
        made.spec.driver_config.name = "overlay"
        made.spec.driver_config.options[key] = made.driver_state.options[key] = value
    return made


def vpn():
    made = service("vpn", "lan")
    made.spec.task.container.capability_add.append("CAP_NET_ADMIN")
    made.spec.annotations.labels["overswarm.interface-names"] = "docker"
    return made


def standalone(on, node_id, **states):
    made = task(service("x"), node_id=node_id, on=(on, "10.1.0.9/16"), **states)
    made.service_id = ""
    made.spec.Clear()
    made.spec.attachment.container_id = "c" * 64
    return made


def outcome(*items, **choice):
    """Return whether "lan" is bridged, and the findings as one text."""
    result = convert(state_of(*items), time.time_ns(), networks=NetworkChoice(**choice))
    stored = result.view.networks.require("lan")
    bridged = is_bridged(stored.driver_state.options)
    assert asks_for_bridge(stored.spec) is bridged
    assert result.bridged == ["lan"] * (bridged and not is_bridged(items[0].driver_state.options))
    return bridged, "\n".join(f"{f.code}: {f.problem}. {f.advice}" for f in result.findings)


@pytest.mark.parametrize(
    ("added", "dropped", "expected"),
    [
        *(([name], [], True) for name in ("NET_ADMIN", "net_admin", "Cap_Net_Admin", "all")),
        (["NET_RAW", "SYS_ADMIN"], [], False),
        (["ALL"], ["cap_net_admin"], False),
        (["NET_ADMIN"], ["ALL"], True),
        (["NET_ADMIN"], ["NET_ADMIN"], True),
    ],
)
def test_capabilities_count_as_in_docker(added, dropped, expected):
    assert has_net_admin(added, dropped) is expected


@pytest.mark.parametrize(
    ("items", "choice", "bridged", "words"),
    [
        ([lan(), service("web", "lan")], {}, False, ""),
        ([lan(), vpn()], {}, True, "bridged: it stays bridged, because service vpn has NET_ADMIN"),
        ([lan({"encrypted": ""}), vpn()], {}, True, "then add --routed lan"),
        ([lan()], {"admins": {"lan": ("a", "b")}}, True, "container a, container b have"),
        ([lan()], {"admins": {"lan": tuple("abcdefg")}}, True, "container e and 2 more have"),
        ([lan(), vpn()], {"routed": ("lan",)}, False, "routed: it becomes routed because of --r"),
        ([lan()], {"bridged": ("lan",)}, True, "bridged: it stays bridged because of --bridged"),
        ([lan(), vpn()], {"is_final": True}, False, ""),
        ([lan({L2: "true"}), vpn()], {}, True, ""),
        ([lan({L2: "true"})], {"routed": ("lan",)}, False, ""),
        ([lan({L2: "false"}), vpn()], {}, False, "then add --bridged lan"),
        ([lan({L2: "false"})], {"bridged": ("lan",)}, True, "bridged: "),
        ([lan(labels=POLICY), vpn()], {}, False, "routed: it becomes routed because of its policy"),
        ([lan({"overswarm.multicast": "swarm"}), vpn()], {}, False, "its option overswarm.multic"),
        ([lan(labels=POLICY)], {"bridged": ("lan",)}, False, "bad-choice: it cannot be bridged"),
        ([lan(ingress=True)], {"admins": {"lan": ("a",)}}, False, ""),
        ([lan(ingress=True)], {"bridged": ("lan",)}, False, "bad-choice: it is the ingress"),
        ([lan()], {"routed": ("wan",)}, False, "bad-choice: the swarm has no network"),
        ([lan(), standalone(lan(), "w1")], {"admins": {}}, False, "containers on w1 have NET_A"),
        ([lan(), standalone(lan(), "w1")], {"routed": ("lan",)}, False, ""),
        ([lan(), standalone(lan(), "m1")], {"admins": {}}, False, ""),
        ([lan(), standalone(lan(), "m1")], {}, False, "uninspected: "),
        ([lan(), standalone(lan(), "w1", state=types_pb2.TASK_STATE_SHUTDOWN)], {}, False, ""),
    ],
)
def test_the_decision_is_explained(items, choice, bridged, words):
    is_kept, text = outcome(*items, **choice)
    assert is_kept is bridged
    assert words in text
    assert len(text.splitlines()) == bool(words)


def test_a_task_counts_although_its_service_has_lost_the_capability():
    old = task(vpn(), on=(lan(), "10.1.0.9/16"))
    assert outcome(lan(), service("vpn", "lan"), old)[0]


def container(name, networks=(), labels=None, **host_config):
    return {
        "Id": name * 8,
        "Name": f"/{name}",
        "Config": {"Labels": labels},
        "HostConfig": {"NetworkMode": "default", "CapAdd": None, **host_config},
        "NetworkSettings": {"Networks": dict.fromkeys(networks)},
    }


def test_standalone_containers_and_sidecars_are_found():
    containers = [
        container("plain", ["a", "b"]),
        container("root", ["a"], Privileged=True),
        container("task", ["c"], {TASK_LABEL: "t"}, CapAdd=["NET_ADMIN"]),
        container("side", NetworkMode="container:" + "task" * 8, CapAdd=["CAP_NET_ADMIN"]),
        container("lost", NetworkMode="container:gone", Privileged=True),
    ]
    assert bridging.network_admins(containers) == {"a": ("root",), "c": ("side",)}


@pytest.mark.parametrize(
    ("known", "is_taken_over", "expected"),
    [
        (lan(), False, ["needs-bridge"]),
        (lan(), True, ["routed"]),
        (lan(labels=POLICY), False, ["routed"]),
        (lan({L2: "false"}), False, ["routed"]),
        (lan({L2: "true"}), True, []),
        (network("other"), False, []),
    ],
)
def test_other_hosts_report_their_own_containers(known, is_taken_over, expected):
    choice = NetworkChoice(admins={"lan": ("vpn",)})
    findings = bridging.unmet_needs([known], choice, is_taken_over=is_taken_over)
    assert [finding["Code"] for finding in findings] == expected


def test_an_interrupted_attempt_keeps_the_choices_that_still_apply(tmp_path):
    class Engine:
        def root(self):
            return tmp_path

        def swarm(self):
            return {"NodeID": "m1"}

        def call(self, *_):
            return [{"Name": name} for name in "abc"]

        def containers(self, **_):
            return []

    journal = Journal(tmp_path)
    journal.save(Record(node_id="m1", manager=True))
    journal.save_plan(Plan(networks=NetworkChoice(bridged=("a", "b", "gone"), routed=("c",))))
    choice = bridging.complete(bridging.choice_of([], ["b"]), Engine())
    assert (choice.bridged, choice.routed) == (("a",), ("b", "c"))


def test_choices_that_cannot_be_honoured_are_refused():
    with pytest.raises(InvalidArgumentError, match="network a is both"):
        bridging.choice_of(["a"], ["a"])
    with pytest.raises(PreconditionError, match="this host is a worker"):
        bridging.require_no_choice(NetworkChoice(routed=("a",)))
    plan = Plan(networks=NetworkChoice(bridged=("chosen",)), bridged=("found",))
    bridging.require_unchanged(bridging.choice_of(["chosen", "found"], ["other"]), plan)
    for choice in (NetworkChoice(bridged=("other",)), NetworkChoice(routed=("found",))):
        with pytest.raises(PreconditionError, match="too late"):
            bridging.require_unchanged(choice, plan)


def test_a_service_with_net_admin_is_told_of_the_label_for_interface_names():
    advice = "--label-add overswarm.interface-names=docker vpn"
    unlabelled = vpn()
    unlabelled.spec.annotations.labels.clear()
    assert advice in outcome(lan(), unlabelled)[1]
    assert advice not in outcome(lan(), vpn())[1] + outcome(lan(), service("vpn", "lan"))[1]
