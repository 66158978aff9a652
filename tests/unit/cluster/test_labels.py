"""The table of labels, and what is derived from it."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from support import label_manual
from support.managers.scheduling.services import labelled, make_spec

from manager.cluster.schedules import after_update
from manager.cluster.service_spec import check_service_spec
from manager.cluster.tasks import is_current
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import Endpoint, EndpointSpec, JobStatus, PortConfig, Service, Task
from swarm.settings import devices
from swarm.settings.labels import LABELS, SETTINGS, Change, Place, invalid_values
from swarm.settings.local_data import is_sticky
from swarmctl.warnings.label_warnings import unknown_labels
from swarmctl.warnings.policy import Specs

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
        ({"overswarm.stiky": "true"}, {}, True),  # codespell:ignore stiky
        ({"overswarm.timezone": "UTC"}, {}, True),
        ({"overswarm.sticky": "maybe"}, {}, True),
        ({"overswarm.schedule": "nightly"}, {}, True),
        ({}, {"overswarm.schedule": "0 3 * * *"}, True),
        ({"overswarm.sticky": "true"}, {"overswarm.sticky": "true"}, False),
        ({"overswarm.address": "berlin"}, {}, True),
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


def test_policy_check_finds_a_schedule_on_a_service_that_is_no_job():
    annotations = {"name": "db", "labels": {"overswarm.schedule": "@daily"}}
    for mode, faults in (("replicated", ["invalid"]), ("global_job", [])):
        spec = specs_pb2.ServiceSpec(annotations=annotations, **{mode: {}})
        assert [finding.fault for finding in Specs([spec]).findings()] == faults


@pytest.mark.parametrize(
    "label", [it for it in SETTINGS if Place.SERVICE in it.places], ids=lambda label: label.key
)
def test_the_table_says_which_labels_replace_tasks(label):
    key = label.key + {".SLOT": ".1", ".NAME[/PROTOCOL]": ".http"}.get(label.suffix, "")
    samples = (
        "true",
        "10.0.0.9",
        "early",
        "/dev/fuse",
        "8",
        "none",
        "@daily",
        "UTC",
        "1h",
        "strict",
        "docker",
    )
    value = next(
        value
        for value in samples
        if label.is_setting(key, value) and not any(invalid_values({key: value}, Place.SERVICE))
    )
    ports = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80),))
    spec = replace(make_spec("web", "replicated"), endpoint=ports)
    task = Task(slot=1, spec=spec.task, endpoint=Endpoint(spec=ports))
    assert is_current(Service(spec=spec), task)
    replaces = label.change in {Change.REPLACES_TASKS, Change.FIRST_REPLACES_TASKS}
    assert is_current(Service(spec=labelled(spec, {key: value})), task) is not replaces


def test_a_job_whose_stored_schedule_is_unreadable_can_be_updated():
    spec = labelled(make_spec("web", "job"), {"overswarm.schedule": "nightly"})
    status = after_update(JobStatus(last_execution=1), spec, spec, 2)
    assert (status.last_execution, status.next_execution) == (2, None)
