"""The API process groups requests into deployments, whatever their order."""

import pytest

from swarmctl.engineapi.upstream.deployments import (
    MAX_DEPLOYMENTS,
    MAX_PAUSE,
    Deployer,
    Deployments,
)

DOCKER = Deployer("shop", "Docker-Client/28.5.2", announces=True)
SCRIPT = Deployer("shop", "curl", announces=False)


@pytest.mark.parametrize(
    ("deployer", "requests", "left_alone"),
    [
        (DOCKER, "|abCx", "abx"),
        (DOCKER, "|AB|ab|ba", ""),
        (DOCKER, "|AB|Cab", "ab"),
        (DOCKER, "|ABC|ab", ""),
        (DOCKER, "|a|BA|ab", ""),  # after a deployment that broke off
        (DOCKER, "|ab|C", ""),  # another file of the same stack
        (DOCKER, "|ABC-|ab", "ab"),
        (DOCKER, "-|AB|ab", ""),
        (DOCKER, "|abB", ""),  # "service scale" after a deployment
        (DOCKER, "-aB", ""),
        (DOCKER, "|a.B", "a"),
        (DOCKER, "|a..B", ""),
        (SCRIPT, "ABaB", "a"),
        (SCRIPT, "ABBa", "a"),
        (SCRIPT, "ABabba", ""),
        (SCRIPT, "a..B", ""),
    ],
)
def test_which_services_a_deployment_leaves_alone(deployer, requests, left_alone):
    """A capital is a changed service, ``|`` a list of networks, ``-`` a removal, ``.`` a pause."""
    now, found = 0, []
    deployments = Deployments(lambda: now)
    for request in requests:
        if request == "|":
            deployments.announce(deployer)
        elif request == "-":
            deployments.note_removal(deployer)
        elif request == ".":
            now += MAX_PAUSE
        else:
            found += deployments.add(deployer, request.lower(), 1, is_changed=request.isupper())
    assert "".join(found) == left_alone


@pytest.mark.parametrize(
    ("others", "left"), [(MAX_DEPLOYMENTS - 1, {"a": 7}), (MAX_DEPLOYMENTS, {})]
)
def test_stacks_are_separate_and_their_number_is_limited(others, left):
    deployments = Deployments()
    deployments.add(SCRIPT, "a", 7, is_changed=False)
    for number in range(others):
        assert not deployments.add(SCRIPT._replace(stack=str(number)), "b", 8, is_changed=True)
    assert deployments.add(SCRIPT, "b", 9, is_changed=True) == left
