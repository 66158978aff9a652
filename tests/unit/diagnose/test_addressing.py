"""What a trace says about empty slots and restricted ports."""

from __future__ import annotations

import pytest

from swarm import model
from swarmctl.diagnose.addressing import explain
from swarmctl.diagnose.check import failed
from swarmctl.diagnose.names import Names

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
