"""Labels that set how connections are distributed, and how they reach the backends."""

from __future__ import annotations

import ipaddress

import pytest

from agent.balancer.backends import OTHERS, PREFERRED, SILENT, backend_of_record
from agent.gossip.records import EndpointRecord, decode_endpoint_untrusted
from agent.tasks import spec
from swarm.errors import InvalidArgumentError
from swarm.model import Annotations, Network, NetworkAttachment, Task
from swarm.settings import balancing
from swarm.settings.balancing import Balancing

VIP, IP = ipaddress.ip_address("10.0.1.200"), ipaddress.ip_address("10.0.1.11")
PLAIN = EndpointRecord(name="c", endpoint_ip=str(IP))
ODD = EndpointRecord(
    name="c", endpoint_ip=str(IP), balancing=Balancing(weight=3, sticky=True, prefer_local=True)
)


def test_labels_of_a_task_take_precedence() -> None:
    service = {balancing.AFFINITY: "client", balancing.WEIGHT: "2", balancing.PREFER: "none"}
    assert balancing.parse(service, {balancing.WEIGHT: "5"}) == balancing.Balancing(
        sticky=True, weight=5
    )
    assert balancing.parse({"other": "x"}) == balancing.Balancing()


@pytest.mark.parametrize(
    "labels",
    [
        {balancing.AFFINITY: "yes"},
        {balancing.PREFER: "remote"},
        {balancing.WEIGHT: "0"},
        {balancing.WEIGHT: "17"},
        {balancing.WEIGHT: "1.5"},
        {balancing.WEIGHT: "\uff19"},
        {balancing.GRACE: "3601"},
        {balancing.GRACE: ""},
    ],
)
def test_managers_reject_invalid_labels_and_agents_ignore_them(
    labels: dict[str, str],
) -> None:
    with pytest.raises(InvalidArgumentError, match=next(iter(labels))):
        balancing.parse(labels)
    assert balancing.parse_lenient(labels) == balancing.Balancing()


def test_labels_apply_to_a_tasks_endpoint() -> None:
    task = Task(
        service_id="s",
        service_annotations=Annotations(
            name="web", labels={balancing.AFFINITY: "client", balancing.PREFER: "local"}
        ),
        annotations=Annotations(name="web.1", labels={balancing.WEIGHT: "4"}),
    )
    part = spec.service_config(task, NetworkAttachment(network=Network(id="n")))
    assert (part.weight, part.sticky, part.prefer_local) == (4, True, True)


def test_records_carry_the_settings_in_a_way_that_engines_ignore() -> None:
    """The defaults are not written, so that most records are the same as those of engines."""
    assert decode_endpoint_untrusted(ODD.encode()) == ODD
    assert decode_endpoint_untrusted(PLAIN.encode()) == PLAIN
    assert ODD.encode().startswith(PLAIN.encode()), "an additional field at the end"


def test_the_tier_depends_on_where_a_backend_is_and_whether_its_node_responds() -> None:
    for record, local, silent, tier in (
        (PLAIN, False, False, PREFERRED),
        (ODD, True, False, PREFERRED),
        (ODD, False, False, OTHERS),
        (PLAIN, False, True, SILENT),
        (ODD, False, True, SILENT),
    ):
        made = backend_of_record(record, VIP, IP, local=local, silent=silent)
        assert made.tier == tier
        assert (made.weight, made.sticky) == ((3, True) if record is ODD else (1, False))
