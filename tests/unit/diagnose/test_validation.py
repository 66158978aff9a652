"""A node's malformed answer becomes an error of that node, whichever command has asked."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2 as pb
from swarm.api.overswarm.v1 import local_pb2
from swarm.release import VERSION
from swarm.reports.facts import (
    ClientFacts,
    EndpointFacts,
    Facts,
    ListenerFacts,
    NodeFacts,
    PublishedPortFacts,
    Question,
    SurveyFacts,
    TaskEndpointFacts,
    TaskFacts,
)
from swarmctl.diagnose.nodes import Nodes

ENDPOINT = EndpointFacts(endpoint_id="e", addresses=("10.0.1.2",), vtep="192.0.2.1")


def receive(facts, *, manager=True):
    info = local_pb2.InfoResponse(
        lifecycle=local_pb2.NODE_LIFECYCLE_ACTIVE, node_id="n", manager=manager, version=VERSION
    )
    message = codec.encode(facts)
    client = SimpleNamespace(
        info=lambda: info,
        nodes=list,
        local=SimpleNamespace(Diagnose=lambda *_, **__: message),
        diagnostics=SimpleNamespace(Ask=lambda _: [pb.AskResponse(node_id="n", facts=message)]),
    )
    (answer,) = Nodes(client).ask(Question())
    return answer


def survey_of(**fields):
    return Facts(survey=SurveyFacts(tasks=(TaskFacts(**fields),)))


ANSWERS = [
    lambda text: Facts(node=NodeFacts(advertise_addr=text)),
    lambda text: Facts(clients=(ClientFacts(endpoint=replace(ENDPOINT, addresses=(text,))),)),
    lambda text: Facts(survey=SurveyFacts(addresses=(text,))),
    lambda text: survey_of(outside_address=text),
    lambda text: survey_of(listeners=(ListenerFacts(address=text),)),
    lambda text: survey_of(ports=(PublishedPortFacts(prefixes=(text,)),)),
    lambda text: survey_of(endpoints=(TaskEndpointFacts(endpoint=replace(ENDPOINT, vtep=text)),)),
]


@pytest.mark.parametrize("manager", [True, False])
@pytest.mark.parametrize("answer_with", ANSWERS)
def test_a_bad_address_voids_the_answer(answer_with, manager):
    good = answer_with("fd00::1")
    assert receive(good, manager=manager).facts == good
    answer = receive(answer_with("web"), manager=manager)
    assert (answer.facts, answer.error) == (Facts(), "its answer is malformed")


@pytest.mark.parametrize(
    "change", [{"addresses": ()}, {"vtep": ""}, {"virtual_ips": ("web",)}, {"endpoint_id": ""}]
)
def test_a_search_keeps_its_other_results(change):
    others = (ENDPOINT, EndpointFacts(container="detached"))
    answer = receive(Facts(endpoints=(replace(ENDPOINT, **change), *others)))
    assert answer.facts.endpoints == others
