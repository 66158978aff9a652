"""Keys that the API does not know are reported."""

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.engineapi.request import MAX_WARNINGS, read_spec, warn_of_other_keys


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
