"""Keys that the API does not know are reported."""

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.defaults import with_defaults
from swarmctl.engineapi.request import MAX_WARNINGS, read_spec, warn_of_other_keys
from swarmctl.warnings.spec_warnings import mode_warnings


def test_an_unknown_key_with_a_value_is_reported():
    warnings = warn_of_other_keys("R", {"NAME": "a", "Atachable": True, "Empty": None}, ["name"])
    assert warnings == ["Atachable is not a field of this API and was ignored"]


def test_the_number_of_warnings_is_limited():
    assert len(warn_of_other_keys("R", {str(n): 1 for n in range(100)}, ())) == MAX_WARNINGS


def test_a_replaced_value_gets_a_warning_but_a_repeated_parameter_does_not():
    ports = [{"Protocol": "UDP", "PublishMode": "mesh", "TargetPort": 1}]
    task = {"ContainerSpec": {"Image": "a"}}
    body = {"version": 7, "TaskTemplate": task, "EndpointSpec": {"Ports": ports}}
    _, warnings = read_spec(ServiceSpec, body)
    assert warnings == [
        'EndpointSpec.Ports.PublishMode has the unknown value "mesh"; "ingress" is used'
    ]


@pytest.mark.parametrize(
    ("mode", "unused"),
    [
        ("Replicated", []),
        ("Global", ["--placement-pref"]),
        ("ReplicatedJob", ["--rollback-*"]),
        ("GlobalJob", ["--placement-pref", "--rollback-*"]),
    ],
)
def test_a_setting_that_the_mode_does_not_use_gets_a_warning(mode, unused):
    placement = {"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}
    task = {"ContainerSpec": {"Image": "a"}, "Placement": placement}
    body = {"Mode": {mode: {}}, "TaskTemplate": task, "RollbackConfig": {"Parallelism": 2}}
    spec, _ = read_spec(ServiceSpec, body)
    assert [warning.split()[0] for warning in mode_warnings(spec)] == unused


def test_the_defaults_that_docker_sends_back_get_no_warning():
    assert mode_warnings(with_defaults(ServiceSpec(global_job={}))) == []
