"""The table of labels, and what is derived from it."""

import re
from pathlib import Path

import pytest
from support import label_manual
from support.managers.scheduling.services import labelled, make_spec

from manager.cluster.service_spec import check_service_spec
from swarm import devices
from swarm.api.docker.swarmkit import specs_pb2
from swarm.labels import LABELS, SETTINGS, Place
from swarm.local_data import is_sticky
from swarmctl.label_warnings import unknown_labels
from swarmctl.policy.findings import Specs

ROOT = Path(__file__).parents[3]


def test_the_manual_is_up_to_date():
    assert label_manual.PAGE.read_text() == label_manual.page(), label_manual.__doc__


def test_every_key_in_the_source_has_a_row():
    keys = {
        key
        for package in ("agent", "manager", "swarm", "swarmctl")
        for path in (ROOT / package).rglob("*.py")
        for key in re.findall(r'"(overswarm\.(?!v1)[a-z][-.a-z0-9]*)"', path.read_text())
    }
    assert keys == {label.key for label in LABELS}


@pytest.mark.parametrize("label", SETTINGS, ids=lambda label: label.key + label.suffix)
def test_every_setting_is_recognised_when_misplaced_or_misspelt(label):
    key, home = label.key + (".1" if label.suffix else ""), label.places[0]
    assert not list(unknown_labels({key: "x"}, home))
    for place in {None, Place.SERVICE, Place.NETWORK, Place.FILE} - set(label.places):
        (ignored,) = unknown_labels({key: "x"}, place)
        assert home.how in ignored.warning
    for typo in (key.replace("swarm", "swam"), key.upper(), key.replace(".", "_"), f"com.{key}"):
        (ignored,) = unknown_labels({typo: "x"}, home)
        assert f"did you mean {label.key}{label.suffix}?" in ignored.warning


@pytest.mark.parametrize(
    ("labels", "of_containers", "is_problem"),
    [
        ({"overswam.sticky": "true"}, {}, True),
        ({"overswarm.stiky": "true"}, {}, True),
        ({"overswarm.timezone": "UTC"}, {}, True),
        ({"overswarm.sticky": "maybe"}, {}, True),
        ({"overswarm.schedule": "nightly"}, {}, True),
        ({}, {"overswarm.schedule": "0 3 * * *"}, True),
        ({"overswarm.sticky": "true"}, {"overswarm.sticky": "true"}, False),
        ({"overswarm.address": "berlin"}, {}, False),
    ],
)
def test_policy_check_fails_for_a_setting_that_is_lost(labels, of_containers, is_problem):
    spec = specs_pb2.ServiceSpec(
        annotations={"name": "db", "labels": labels}, task={"container": {"labels": of_containers}}
    )
    assert [finding.is_problem for finding in Specs([spec]).findings()] == [is_problem]


@pytest.mark.parametrize("value", ["yes", "True", "ON", "1", "no", "False", "off", "0"])
def test_spellings_of_booleans(value):
    spec = labelled(make_spec("web", "replicated"), {"overswarm.sticky": value})
    check_service_spec(spec)
    is_privileged = devices.parse({devices.PRIVILEGED: value}).privileged
    assert is_sticky(spec) is is_privileged is (value in {"yes", "True", "ON", "1"})
