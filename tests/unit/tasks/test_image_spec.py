"""What an engine is asked to create for a task with an image."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from agent.tasks import image_spec
from agent.tasks.image_spec import EngineVersion, NetworkSettings, log_config
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.model import Annotations, Driver, Endpoint, PortConfig, PublishMode, Task, TaskSpec
from swarmctl.warnings.spec_warnings import service_warnings

DOCKER, PODMAN = EngineVersion(api=(1, 51)), EngineVersion(api=(1, 41), podman=True)


def task(spec: specs_pb2.ContainerSpec | None = None, **changes: Any) -> Task:
    container = spec or specs_pb2.ContainerSpec(image="nginx")
    return Task(
        id="t1",
        node_id="n1",
        service_id="s1",
        slot=2,
        service_annotations=Annotations(name="web", labels={"tier": "front"}),
        spec=TaskSpec(container=container.SerializeToString(), **changes),
    )


def request_for(assigned: Task, engine: EngineVersion = DOCKER, **network: Any) -> dict[str, Any]:
    spec = image_spec.container_spec(assigned, "w1")
    image_spec.check_supported(assigned, spec, engine)
    secrets = {"/run/secrets/key": Path("/memory/0")}
    return image_spec.container_request(
        assigned, spec, engine=engine, network=NetworkSettings(**network), secrets=secrets
    )


def requested(spec: specs_pb2.ContainerSpec, **changes: Any) -> dict[str, Any]:
    return request_for(task(spec, **changes))


def test_a_container_is_created_on_its_first_network() -> None:
    spec = specs_pb2.ContainerSpec(image="nginx", args=["-g", "x"])
    request = request_for(task(spec), mode="a", endpoints={"a": {"Aliases": ["x"]}, "b": {}})
    assert (request["Image"], request["Cmd"]) == ("nginx", ["-g", "x"])
    assert "Entrypoint" not in request
    assert request["NetworkingConfig"] == {"EndpointsConfig": {"a": {"Aliases": ["x"]}}}
    host = request["HostConfig"]
    assert host["NetworkMode"] == "a"
    assert host["Binds"] == ["/memory/0:/run/secrets/key:ro,Z"]
    assert request["Labels"]["com.docker.swarm.task.id"] == "t1"
    assert not {"Memory", "CpuQuota", "PidsLimit"} & host.keys(), "the engine's defaults apply"


@pytest.mark.parametrize(
    ("target", "is_hidden"),
    [("/run/secrets/key", True), ("//run/x/../secrets/key/", True), ("/run/secrets", False)],
)
def test_a_mount_hides_the_secret_at_its_path_with_a_warning(target, is_hidden) -> None:
    spec = specs_pb2.ContainerSpec(
        image="nginx",
        secrets=[{"file": {"name": "key"}}],
        mounts=[{"source": "/srv/key", "target": target}],
    )
    host = requested(spec)["HostConfig"]
    assert [mount["Source"] for mount in host["Mounts"]] == ["/srv/key"]
    assert (not host["Binds"]) is is_hidden
    warning = "a secret and a mount have the target '/run/secrets/key': only the mount is used"
    warnings = service_warnings(specs_pb2.ServiceSpec(task={"container": spec}))
    assert warnings == ([warning] if is_hidden else [])


def test_the_path_of_a_secret_may_have_a_colon() -> None:
    spec = specs_pb2.ContainerSpec(image="nginx")
    host = image_spec.container_request(
        task(spec),
        spec,
        engine=image_spec.EngineVersion(api=(1, 41)),
        network=NetworkSettings(),
        secrets={"/certs/registry:5000": Path("/memory/0")},
    )["HostConfig"]
    assert not host["Binds"]
    assert host["Mounts"] == [
        {"Type": "bind", "Source": "/memory/0", "Target": "/certs/registry:5000", "ReadOnly": True}
    ]


def test_limits_mounts_and_checks_reach_the_engine() -> None:
    spec = specs_pb2.ContainerSpec(
        image="nginx", read_only=True, user="7:8", stop_signal="SIGQUIT", pids_limit=50
    )
    spec.mounts.add(
        type=specs_pb2.MOUNT_TYPE_VOLUME,
        source="data-{{.Task.Slot}}",
        target="/data",
        read_only=True,
    )
    spec.healthcheck.test.extend(["CMD-SHELL", "true"])
    spec.healthcheck.interval.FromSeconds(5)
    spec.privileges.no_new_privileges = True
    limits = types_pb2.Resources(memory_bytes=64 << 20, nano_cpus=500_000_000)
    needs = types_pb2.ResourceRequirements(limits=limits)
    request = requested(spec, resources=needs.SerializeToString())
    host = request["HostConfig"]
    assert (host["Memory"], host["PidsLimit"]) == (64 << 20, 50)
    assert host["CpuQuota"] / host["CpuPeriod"] == 0.5
    assert host["Mounts"] == [
        {"Type": "volume", "Source": "data-2", "Target": "/data", "ReadOnly": True}
    ]
    assert host["ReadonlyRootfs"] is True
    assert host["SecurityOpt"] == ["no-new-privileges=true"]
    assert request["Healthcheck"] == {"Test": ["CMD-SHELL", "true"], "Interval": 5_000_000_000}
    assert (request["User"], request["StopSignal"]) == ("7:8", "SIGQUIT")


def test_the_engine_publishes_ports_and_writes_names() -> None:
    spec = specs_pb2.ContainerSpec(hostname="{{.Node.Hostname}}", hosts=["1.2.3.4 a b"])
    ports = tuple(
        PortConfig(target_port=80, published_port=number, publish_mode=PublishMode.HOST)
        for number in (8080, 0)
    )
    request = request_for(replace(task(spec), endpoint=Endpoint(ports=ports)))
    host = request["HostConfig"]
    assert host["NetworkMode"] == "default"
    assert host["PortBindings"] == {"80/tcp": [{"HostPort": "8080"}, {"HostPort": ""}]}
    assert (request["Hostname"], host["ExtraHosts"]) == ("w1", ["a:1.2.3.4", "b:1.2.3.4"])


def test_log_options_without_a_driver_apply_to_the_default_driver() -> None:
    wanted = log_config(replace(task(), log_driver=Driver(options={"max-size": "1m"})))
    assert wanted.to_json() == {"Type": "", "Config": {"max-size": "1m"}}


@pytest.mark.parametrize(("swap", "total"), [(-1, -1), (0, 1000), (24, 1024)])
def test_swap_is_added_to_the_memory_unless_it_is_unlimited(swap: int, total: int) -> None:
    needs = types_pb2.ResourceRequirements(
        limits={"memory_bytes": 1000}, swap_bytes={"value": swap}
    )
    request = request_for(task(resources=needs.SerializeToString()))
    assert request["HostConfig"]["MemorySwap"] == total


def test_generic_resources_are_in_the_environment() -> None:
    resources = (
        types_pb2.GenericResource(named_resource_spec={"kind": "gpu", "value": "a"}),
        types_pb2.GenericResource(discrete_resource_spec={"kind": "ssd", "value": 2}),
        types_pb2.GenericResource(named_resource_spec={"kind": "gpu", "value": "b"}),
    )
    assigned = tuple(resource.SerializeToString() for resource in resources)
    request = request_for(replace(task(), assigned_generic_resources=assigned))
    assert request["Env"] == ["DOCKER_RESOURCE_GPU=a,b", "DOCKER_RESOURCE_SSD=2"]


@pytest.mark.parametrize(
    ("source", "mounted"),
    [
        ("/var/run/docker.sock", "/run/swarm/docker.sock"),
        ("//run/./docker.sock", "/run/swarm/docker.sock"),
        ("/var/run/other.sock", "/var/run/other.sock"),
    ],
)
def test_the_engines_socket_is_replaced_by_ours(source: str, mounted: str) -> None:
    spec = specs_pb2.ContainerSpec(mounts=[{"source": source, "target": "/sock"}])
    image_spec.redirect_sockets(spec, ["/run/docker.sock"], Path("/run/swarm/docker.sock"))
    assert (spec.mounts[0].source, spec.mounts[0].target) == (mounted, "/sock")


@pytest.mark.parametrize("engine", [EngineVersion(api=(1, 41)), PODMAN])
def test_a_subpath_is_refused_where_the_whole_volume_would_be_mounted(
    engine: EngineVersion,
) -> None:
    mount = {"type": "MOUNT_TYPE_VOLUME", "source": "v", "volume_options": {"subpath": "a"}}
    with pytest.raises(UnimplementedError, match=r"volume-subpath needs Docker with API 1\.45"):
        request_for(task(specs_pb2.ContainerSpec(mounts=[mount])), engine)


ELSEWHERE = {
    "log_driver": "log_config",
    "container.stop_grace_period": "stop_grace_of",
    "container.pull_options": "ImageHost.pull",
    "container.secrets": "TaskFiles",
    "container.configs": "TaskFiles",
    "container.mounts.consistency": "has no meaning on Linux; Docker drops it, too",
    "container.isolation": "Linux isolates processes; hyperv is refused",
    "attachment": "not a service task",
    "generic": "agent.tasks.process",
    "resources.reservations": "the scheduler",
    "resources.limits.generic": "the API has no such field",
    "restart": "the scheduler",
    "placement": "the scheduler",
    "force_update": "the scheduler",
    "networks": "managers turn them into Task.networks",
    "resource_references": "the API has no such field",
}
"""Fields of a task's spec that do not go into the container's request, and who handles them."""


def leaves(message: Descriptor, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for field in message.fields:
        here, inner = (*path, field.name), field.message_type
        if ".".join(here) in ELSEWHERE:
            continue
        if inner is None or inner.GetOptions().map_entry:
            yield here
        else:
            yield from leaves(inner, here)


def change(message: Message, path: tuple[str, ...]) -> None:
    """Give a field a value that is not its default."""
    field, value = message.DESCRIPTOR.fields_by_name[path[0]], getattr(message, path[0])
    if len(path) > 1:
        change((value[0] if value else value.add()) if hasattr(value, "add") else value, path[1:])
    elif field.message_type is not None:
        value["key"] = "value"
    elif hasattr(value, "append"):
        value.append("192.0.2.1 name")
    elif field.enum_type is not None:
        setattr(message, field.name, 1)
    elif field.full_name.endswith("TmpfsOptions.options"):
        message.options = '[["noexec"]]'
    else:
        samples = {FieldDescriptor.TYPE_STRING: "x", FieldDescriptor.TYPE_BYTES: b"x"}
        setattr(message, field.name, samples.get(field.type, True if value is False else 500_000))


@pytest.mark.parametrize("path", list(leaves(specs_pb2.TaskSpec.DESCRIPTOR)), ids=".".join)
def test_every_field_reaches_the_engine_or_is_refused(path: tuple[str, ...]) -> None:
    spec = specs_pb2.TaskSpec(
        container={"mounts": [{}], "ulimits": [{}], "privileges": {"seccomp": {"mode": 2}}},
        resources={"limits": {"memory_bytes": 1}},
    )
    # The message around the field exists in both, so that the field itself must make the
    # difference.
    change(spec, path)
    without = specs_pb2.TaskSpec.FromString(spec.SerializeToString())
    parent = without
    for name in path[:-1]:
        parent = getattr(parent, name)
        parent = parent[0] if hasattr(parent, "add") else parent
    parent.ClearField(path[-1])
    before = request_for(Task(spec=codec.decode(TaskSpec, without)))
    try:
        after = request_for(Task(spec=codec.decode(TaskSpec, spec)))
    except UnimplementedError:
        return
    assert after != before


def test_what_a_node_cannot_do_is_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="malformed"):
        image_spec.container_spec(Task(spec=TaskSpec(container=b"\xff")), "w1")
    with pytest.raises(InvalidArgumentError, match="Nothing"):
        image_spec.container_spec(task(specs_pb2.ContainerSpec(env=["A={{.Nothing}}"])), "w1")


def test_a_scheduler_cannot_override_the_labels_of_the_container() -> None:
    assigned = task(specs_pb2.ContainerSpec(image="nginx", labels={"public": "no"}))
    given = Annotations(labels={"public": "yes", "rack": "4"})
    labels = request_for(replace(assigned, annotations=given))["Labels"]
    assert (labels["public"], labels["rack"]) == ("no", "4")


@pytest.mark.parametrize(
    ("period", "label", "seconds"),
    [
        ({"seconds": 90}, "", 90),
        ({"seconds": 10}, "40", 10),
        ({"nanos": 1}, "", 1),
        ({}, "", 0),
        (None, "40", 40),
        (None, "", None),
    ],
)
def test_the_engine_knows_the_grace_period(period, label, seconds) -> None:
    assigned = task(specs_pb2.ContainerSpec(image="postgres", stop_grace_period=period))
    service = Annotations(name="db", labels={"overswarm.grace": label} if label else {})
    assert request_for(replace(assigned, service_annotations=service)).get("StopTimeout") == seconds
