"""Conversions, compared with what stock clients sent to an engine and what it answered."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarm.api.docker.swarmkit import objects_pb2, specs_pb2, types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.docker.convert import from_json, to_json
from swarm.docker.jobs import job_size
from swarm.errors import InvalidArgumentError, UnimplementedError

GOLDEN = Path(__file__).parent / "golden"


def exchanges(*names: str) -> Iterator[tuple[str, str, Any, Any]]:
    """Yield method, path, request and answer of the recorded calls."""
    for name in names:
        for each in json.loads((GOLDEN / f"{name}.json").read_text()):
            request, response = each["request"], each["response"]
            path = request["path"].partition("?")[0].removeprefix("/v1.41")
            yield request["method"], path, request.get("body"), response.get("body")


def answers(word: str) -> Iterator[dict[str, Any]]:
    """Yield every object that the engine returned for a path."""
    for method, path, _, body in exchanges(
        "services", "stack", "docker-py", "nodes", "secrets-configs"
    ):
        if method == "GET" and path.split("/")[1] == word and "logs" not in path:
            yield from (
                each
                for each in (body if isinstance(body, list) else [body])
                if "message" not in each
            )


def without_nulls(data: Any) -> Any:
    if isinstance(data, dict):
        return {key: without_nulls(value) for key, value in data.items() if value is not None}
    return [without_nulls(each) for each in data] if isinstance(data, list) else data


@pytest.mark.parametrize(
    ("word", "kind"),
    [
        ("nodes", objects_pb2.Node),
        ("services", objects_pb2.Service),
        ("tasks", objects_pb2.Task),
        ("secrets", objects_pb2.Secret),
        ("configs", objects_pb2.Config),
    ],
)
def test_objects_look_as_those_of_an_engine(word: str, kind: Any) -> None:
    found = list(answers(word))
    assert found
    for each in found:
        each.pop("ServiceStatus", None)  # is counted, not stored
        # The recorded engine is older than this key.
        shown = json.dumps(to_json(from_json(kind, each)))
        shown = re.sub(r'(, )?"NoNewPrivileges": false', "", shown)
        assert json.loads(shown) == without_nulls(each)


def test_a_spec_survives_a_round_trip() -> None:
    """Otherwise ``docker service scale`` would restart every task."""
    count = 0
    for method, path, body, _ in exchanges("services", "stack", "docker-py"):
        if method == "POST" and path.startswith("/services/"):
            spec = from_json(specs_pb2.ServiceSpec, body)
            assert from_json(specs_pb2.ServiceSpec, to_json(spec)) == spec
            count += 1
    assert count >= 6


def service(**task: Any) -> specs_pb2.ServiceSpec:
    template = {"ContainerSpec": {"Image": "nginx"}, **task}
    return from_json(specs_pb2.ServiceSpec, {"Name": "web", "TaskTemplate": template})


def test_every_part_of_a_container_survives() -> None:
    container = {
        "Image": "nginx",
        "Privileges": {
            "CredentialSpec": {"Config": "c", "File": "", "Registry": ""},
            "SELinuxContext": {
                "Disable": False,
                "User": "u",
                "Role": "",
                "Type": "",
                "Level": "",
            },
            "Seccomp": {"Mode": "custom", "Profile": "e30="},
            "AppArmor": {"Mode": "disabled"},
            "NoNewPrivileges": True,
        },
        "Init": True,
        "Mounts": [
            {
                "Type": "bind",
                "Source": "/a",
                "Target": "/b",
                "BindOptions": {"Propagation": "rslave"},
            },
            {
                "Type": "volume",
                "Target": "/c",
                "VolumeOptions": {"DriverConfig": {"Name": "local"}},
            },
            {
                "Type": "tmpfs",
                "Target": "/d",
                "TmpfsOptions": {
                    "SizeBytes": 9,
                    "Mode": 1023,
                    "Options": [["noexec"], ["uid", "1"]],
                },
            },
        ],
        "StopGracePeriod": 1_500_000_000,
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 30_000_000_000, "Retries": 2},
        "Isolation": "default",
        "Ulimits": [{"Name": "nofile", "Hard": 2, "Soft": 1}],
    }
    spec = service(ContainerSpec=container, Resources={"Limits": {"Pids": 5}})
    template = to_json(spec)["TaskTemplate"]
    assert template["ContainerSpec"] == container
    assert template["Resources"]["Limits"] == {"Pids": 5}


def test_absent_values_have_dockers_defaults() -> None:
    spec = service(RestartPolicy={})
    assert spec.replicated.replicas == 1
    assert spec.task.restart.condition == specs_pb2.RESTART_CONDITION_ANY
    node = {"Role": "", "Availability": "active"}  # would demote a manager
    with pytest.raises(InvalidArgumentError, match="invalid Role"):
        from_json(specs_pb2.NodeSpec, node)


@pytest.mark.parametrize(
    ("kind", "key", "is_kept"),
    [
        (specs_pb2.UpdateConfig, "Monitor", False),
        (specs_pb2.UpdateConfig, "Delay", False),
        (specs_pb2.HealthConfig, "Interval", False),
        (types_pb2.CAConfig, "NodeCertExpiry", False),
        (specs_pb2.RestartPolicy, "Delay", True),
        (specs_pb2.ContainerSpec, "StopGracePeriod", True),
    ],
)
def test_only_some_durations_can_be_zero(kind: Any, key: str, *, is_kept: bool) -> None:
    zero = from_json(kind, {key: 0})
    assert (zero != from_json(kind, {}), key in to_json(zero)) == (is_kept, is_kept)


def test_names_match_in_any_case() -> None:
    body = {"name": "web", "MODE": {"replicated": {"REPLICAS": 3}}, "Labels": {"Key": "Value"}}
    spec = from_json(
        specs_pb2.ServiceSpec, {**body, "tasktemplate": {"containerspec": {"image": "i"}}}
    )
    assert (spec.annotations.name, spec.replicated.replicas) == ("web", 3)
    assert dict(spec.annotations.labels) == {"Key": "Value"}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "not a JSON object"),
        ({"TaskTemplate": 5}, "not a JSON object"),
        ({"Name": 5}, "invalid name: 5"),
        ({"Labels": [1]}, "invalid labels"),
        ({"TaskTemplate": {"ContainerSpec": {"Args": "ls"}}}, 'invalid args: "ls"'),
        ({"UpdateConfig": {"Order": "never"}}, 'invalid order: "never"'),
        ({"Mode": {"Replicated": {"Replicas": -1}}}, "invalid replicas: -1"),
        ({"Mode": {"Replicated": {}, "Global": {}}}, "only one service mode"),
        ({"Name": "web", "TaskTemplate": {}}, "mismatched Runtime"),
    ],
)
def test_invalid_values_are_named(body: Any, message: str) -> None:
    if isinstance(body, dict) and "TaskTemplate" not in body:
        body = {**body, "TaskTemplate": {"ContainerSpec": {"Image": "i"}}}
    with pytest.raises(InvalidArgumentError, match=message):
        from_json(specs_pb2.ServiceSpec, body)


def test_plugins_are_refused() -> None:
    with pytest.raises(UnimplementedError, match="runtime 'plugin'"):
        service(Runtime="plugin")


def test_passwords_stay_hidden() -> None:
    spec = service()
    spec.task.container.pull_options.registry_auth = "secret"
    assert "secret" not in json.dumps(to_json(spec))


def test_commands_without_an_image_have_the_form_of_a_container() -> None:
    task = specs_pb2.TaskSpec()
    task.generic.kind = "process"
    task.generic.payload.Pack(scheduler_pb2.Process(argv=["httpd", "-f"], env=["A=1"]))
    container = to_json(task)["ContainerSpec"]
    assert (container["Image"], container["Args"], container["Env"]) == ("httpd", ["-f"], ["A=1"])


def test_times_without_a_value() -> None:
    assert to_json(types_pb2.Meta()) == {
        "Version": {},
        "CreatedAt": "0001-01-01T00:00:00Z",
        "UpdatedAt": "0001-01-01T00:00:00Z",
    }


def job(**numbers: int | None) -> specs_pb2.ServiceSpec:
    body = {"TaskTemplate": {"ContainerSpec": {"Image": "i"}}, "Mode": {"ReplicatedJob": numbers}}
    return from_json(specs_pb2.ServiceSpec, body)


@pytest.mark.parametrize(
    ("given", "size"),
    [
        ({}, (1, 1)),
        ({"MaxConcurrent": None, "TotalCompletions": 3}, (1, 3)),
        ({"MaxConcurrent": 2}, (2, 2)),
        ({"MaxConcurrent": 0}, (0, 0)),
        ({"TotalCompletions": 0}, (1, 0)),
        ({"MaxConcurrent": 0, "TotalCompletions": 0}, (0, 0)),
        ({"MaxConcurrent": 0, "TotalCompletions": 3}, (0, 3)),
    ],
)
def test_a_zero_in_a_job_is_not_the_default(given, size):
    spec = job(**given)
    shown = to_json(spec)
    assert job_size(spec) == size == tuple(shown["Mode"]["ReplicatedJob"].values())
    assert from_json(specs_pb2.ServiceSpec, shown) == spec


@pytest.mark.parametrize(("stored", "size"), [((0, 0), (1, 1)), ((2, 0), (2, 2)), ((0, 3), (3, 3))])
def test_a_job_of_an_earlier_release_keeps_its_size_when_it_is_sent_back(stored, size):
    spec = specs_pb2.ServiceSpec(
        task={"container": {"image": "i"}},
        replicated_job={"max_concurrent": stored[0], "total_completions": stored[1]},
    )
    assert job_size(spec) == size == job_size(from_json(specs_pb2.ServiceSpec, to_json(spec)))
