"""What a trace says about empty slots and restricted ports."""

from __future__ import annotations

import pytest

from swarm import model
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.reports.facts import EndpointFacts
from swarmctl.diagnose.check import failed
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.services import judge_services
from swarmctl.diagnose.paths.addressing import explain
from swarmctl.diagnose.paths.allowlists import explain_refusal
from swarmctl.diagnose.paths.names import Located, Names, judge_target

PORTS = (model.PortConfig(target_port=80, published_port=8080),)
LABELS = {"overswarm.address.2": "10.0.1.12", "overswarm.publish": "10.1.0.0/16"}
LABELS["overswarm.clients.8080"] = "10.1.0.1, 10.1.0.2"
SERVICE = model.Service(
    spec=model.ServiceSpec(
        annotations=model.Annotations(name="shop_db", labels=LABELS),
        task=model.TaskSpec(networks=(model.NetworkAttachmentConfig(aliases=("db",)),)),
        endpoint=model.EndpointSpec(ports=PORTS),
    ),
    endpoint=model.Endpoint(ports=PORTS),
)


@pytest.mark.parametrize(
    ("target", "port", "text"),
    [
        ("db.3", 0, "slot 3 of service shop_db has no running task"),
        ("10.0.1.12", 0, "reserved for slot 2 of service shop_db, which has no running task"),
        ("192.0.2.1", 8080, "which service shop_db publishes only on 10.1.0.0/16"),
        ("10.1.0.1", 8080, "unexplained"),
        ("192.0.2.1", 80, "unexplained"),
        ("web.1", 0, "unexplained"),
    ],
)
def test_explanations(target, port, text):
    check = failed("outside", "unexplained", "", "outside")
    assert text in explain(check, Names(source="c", target=target), port, [SERVICE]).text


@pytest.mark.parametrize(("other", "fault"), [("shop_db", ""), ("", "duplicate-name")])
def test_the_tasks_of_a_service_may_share_a_name(other, fault):
    def located(number, service):
        facts = EndpointFacts(
            endpoint_id=number,
            container_id=number,
            network_id="n",
            addresses=(f"10.0.0.{number}",),
            service=service,
        )
        return Located(node="w1", endpoint=facts)

    targets = [located("2", "shop_db"), located("3", other)]
    names = Names(source="c", target="db", sources=[located("1", "")], targets=targets)
    assert judge_target(names).fault == fault


@pytest.mark.parametrize(
    ("node_id", "target", "text"),
    [
        ("1", "10.1.0.1", "only if their bridge is listed"),
        ("2", "10.1.0.1", "unexplained"),
        ("3", "10.1.0.1", "does not admit 10.1.0.3"),
        ("3", "192.0.2.9", "unexplained"),
    ],
)
def test_a_container_is_a_client_with_the_address_of_its_node(node_id, target, text):
    nodes = [model.Node(id=n, status=model.NodeStatus(addr=f"10.1.0.{n}")) for n in "123"]
    source = Located(node="w", node_id=node_id, endpoint=EndpointFacts())
    names = Names(source="c", target=target, sources=[source])
    check = failed("outside", "unexplained", "", "outside")
    assert text in explain_refusal(check, names, 8080, [SERVICE], nodes).text


def test_the_doctor_names_the_nodes_that_ignore_a_stored_allowlist():
    def node(labels):
        engine = model.EngineDescription(labels=labels)
        return model.Node(description=model.NodeDescription(engine=engine))

    nodes = {"m1": node({FEATURES_LABEL: SUPPORTED}), "w1": node({})}
    (check,) = judge_services(ClusterFacts(nodes=nodes, services={"": SERVICE}, now=0))
    assert check.text == "label overswarm.clients.8080 of shop_db has no effect on w1"
