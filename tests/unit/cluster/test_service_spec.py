"""Managers refuse the specs that cannot run, with SwarmKit's messages, and accept the others."""

import re

import pytest

from manager.cluster.service_spec import check_service_spec
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.model import ServiceSpec

DIGEST = "sha256:" + "a" * 64


def check(container=(), service=(), **task):
    message = specs_pb2.ServiceSpec(
        annotations={"name": "web"},
        task={"container": {"image": "nginx", **dict(container)}, **task},
        **(dict(service) or {"replicated": {}}),
    )
    check_service_spec(codec.decode(ServiceSpec, message))


def secret(name, **target):
    return {"secret_id": name, "secret_name": name, **target}


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ({"resources": {"limits": {"memory_bytes": 512}}}, "invalid memory value 512: Must be"),
        ({"resources": {"limits": {"memory_bytes": -1}}}, "invalid memory value -1"),
        ({"resources": {"limits": {"nano_cpus": 100_000}}}, "invalid cpu value 0.0001: Must be"),
        ({"restart": {"delay": {"seconds": 1 << 38}}}, "longer than 292 years"),
        ({"placement": {"constraints": ["node.role=manager"]}}, "expected one operator"),
        ({"placement": {"constraints": ["1a==b"]}}, "key '1a' is invalid"),
        ({"placement": {"constraints": ["node.role=="]}}, "value '' is invalid"),
        ({"placement": {"constraints": ["colour==grün"]}}, "value 'grün' is invalid"),
        ({"service": {"global_job": {}, "update": {}}}, "Jobs may not have an update config"),
        ({"service": {"global": {}, "rollback": {"max_failure_ratio": 2}}}, "maxfailureratio"),
        ({"service": {"global": {}, "update": {"monitor": {"nanos": -1}}}}, "update-monitor"),
    ],
)
def test_invalid_tasks_are_refused(task, message):
    with pytest.raises((InvalidArgumentError, UnimplementedError), match=re.escape(message)):
        check(**task)


@pytest.mark.parametrize(
    ("container", "message"),
    [
        ({"env": ["A={{.Task.Solt}}"]}, "Solt"),
        ({"env": ["A={{"]}, "expanding env A failed"),
        ({"hostname": "{{.Missing}}"}, "Missing"),
        ({"mounts": [{"target": "/x"}, {"target": "/x"}]}, "duplicate mount point: /x"),
        ({"mounts": [{"target": "/1"}, {"target": "/{{.Task.Slot}}"}]}, "duplicate mount point"),
        ({"mounts": [{"target": "/x", "tmpfs_options": {"options": "exec"}}]}, "not valid JSON"),
        ({"mounts": [{"target": "/x", "type": "MOUNT_TYPE_CLUSTER"}]}, "cluster volumes"),
        ({"healthcheck": {"interval": {"nanos": 5}}}, "Interval in HealthConfig cannot be less"),
        ({"healthcheck": {"start_period": {"seconds": -1}}}, "StartPeriod in HealthConfig"),
        ({"healthcheck": {"retries": -1}}, "Retries in HealthConfig cannot be negative"),
        ({"secrets": [{"secret_name": "a"}]}, "malformed secret reference"),
        ({"secrets": [secret("a")]}, "no target provided"),
        ({"secrets": [secret("a", file={})]}, "invalid target file name"),
        ({"configs": [{"config_name": "a"}]}, "malformed config reference"),
        ({"privileges": {"credential_spec": {"config": "c"}}}, "with RuntimeTarget"),
    ],
)
def test_invalid_containers_are_refused(container, message):
    with pytest.raises((InvalidArgumentError, UnimplementedError), match=re.escape(message)):
        check(container)


@pytest.mark.parametrize(
    "image",
    ["Nginx", "nginx:", "a b", "a//b", "a/B", "nginx:-x", "x@sha256:12", "a" * 64, "z" * 256],
)
def test_invalid_image_references_are_refused(image):
    with pytest.raises(InvalidArgumentError, match="is not a valid repository/tag"):
        check({"image": image})


@pytest.mark.parametrize(
    "image",
    ["a", "my_org/a__b-c.d:V1.0_x", "Host:5000/a/b", "[::1]:5000/a", f"a:1@{DIGEST}", DIGEST],
)
def test_valid_image_references_are_accepted(image):
    check({"image": image})


def test_what_docker_accepts_is_accepted():
    check(placement={"constraints": ["NODE.IP != 10.0.0.0/8", "node.colour==light blue"]})
    check({"env": ["A={{.Task.Slot}}", "B"], "healthcheck": {"interval": {}}})
    check(service={"global_job": {}, "endpoint": {"ports": [{"target_port": 80}]}})


@pytest.mark.parametrize("hostname", ["db_", "-a", "münchen", "a..b"])
def test_a_hostname_that_docker_runs_is_accepted(hostname):
    check(container={"image": "nginx", "hostname": hostname})
