"""What a trace says about empty slots and restricted ports."""

from __future__ import annotations

import pytest

from swarm import model
from swarm.facts import EndpointFacts
from swarmctl.diagnose.addressing import explain
from swarmctl.diagnose.check import failed
from swarmctl.diagnose.names import Located, Names, judge_target

PORTS = (model.PortConfig(target_port=80, published_port=8080),)
LABELS = {"overswarm.address.2": "10.0.1.12", "overswarm.publish": "10.1.0.0/16"}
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
