"""Secrets and configs: who gets them, and what managers refuse."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from swarm.api.docker.swarmkit import control_pb2 as pb
from swarm.api.docker.swarmkit import specs_pb2, types_pb2


def secret(name: str, data: bytes = b"pass") -> specs_pb2.SecretSpec:
    return specs_pb2.SecretSpec(annotations=types_pb2.Annotations(name=name), data=data)


async def create(control: Any, name: str, data: bytes = b"pass") -> Any:
    answer = await control.CreateSecret(pb.CreateSecretRequest(spec=secret(name, data)))
    return answer.secret


async def refused(call: Any) -> tuple[str, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code().name, caught.value.details() or ""


def service_with(name: str, secrets: list[Any], config: Any = None) -> specs_pb2.ServiceSpec:
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name=name))
    container = spec.task.container
    container.image = "nginx"
    for each in secrets:
        file = each.spec.annotations.name
        container.secrets.add(secret_id=each.id, secret_name=file, file={"name": file})
    if config is not None:
        file = config.spec.annotations.name
        container.configs.add(config_id=config.id, config_name=file, file={"name": file})
    spec.replicated.replicas = 1
    return spec


async def test_a_secret_is_never_shown(swarm: Any) -> None:
    made = await create(swarm.control, "key", b"hidden")
    listed = await swarm.control.ListSecrets(pb.ListSecretsRequest())
    found = await swarm.control.GetSecret(pb.GetSecretRequest(secret_id=made.id))
    for message in (made, *listed.secrets, found.secret):
        assert message.spec.annotations.name == "key"
        assert not message.spec.data


async def test_only_labels_can_be_changed(swarm: Any) -> None:
    made = await create(swarm.control, "key")
    spec = secret("key", b"")
    spec.annotations.labels["a"] = "b"
    request = pb.UpdateSecretRequest(secret_id=made.id, secret_version=made.meta.version, spec=spec)
    updated = (await swarm.control.UpdateSecret(request)).secret
    assert dict(updated.spec.annotations.labels) == {"a": "b"}
    assert swarm.view.secrets.require(made.id).spec.data == b"pass"
    request.secret_version.CopyFrom(updated.meta.version)
    request.spec.data = b"other"
    code, text = await refused(swarm.control.UpdateSecret(request))
    assert (code, text) == (
        "INVALID_ARGUMENT",
        (
            "only updates to Labels are allowed, unless the secret has the label "
            "overswarm.updatable=true"
        ),
    )


async def test_a_change_of_content_must_fit_into_a_transaction(swarm: Any) -> None:
    spec = {"annotations": {"name": "big", "labels": {"overswarm.updatable": "true"}}}
    request = pb.CreateConfigRequest(spec=spec | {"data": b"a" * 600_000})
    made = (await swarm.control.CreateConfig(request)).config
    reference = {"config_id": made.id, "config_name": "big", "file": {"name": "big"}}
    task = {"container": {"image": "app", "configs": [reference]}}
    service = {"annotations": {"name": "web"}, "task": task, "replicated": {}}
    await swarm.control.CreateService(pb.CreateServiceRequest(spec=service))

    def update(size: int) -> Any:
        return swarm.control.UpdateConfig(
            pb.UpdateConfigRequest(
                config_id=made.id,
                config_version=made.meta.version,
                spec=spec | {"data": bytes(size)},
            )
        )

    assert "give the new config another name" in (await refused(update(600_000)))[1]
    new = (await update(400_000)).config
    for filters, wanted in ({}, new.id), ({"id_prefixes": [made.id]}, made.id):
        listed = await swarm.control.ListConfigs(pb.ListConfigsRequest(filters=filters))
        assert [config.id for config in listed.configs] == [wanted]


async def test_what_is_refused(swarm: Any) -> None:
    control = swarm.control
    await create(control, "key")
    for name, data, text in (
        ("key", b"x", "secret key already exists"),
        ("", b"x", "invalid name"),
        ("a b", b"x", "invalid name"),
        ("empty", b"", "must be larger than 0"),
        ("large", bytes(600_000), "less than 512000 bytes"),
    ):
        request = pb.CreateSecretRequest(spec=secret(name, data))
        assert text in (await refused(control.CreateSecret(request)))[1]


async def test_nodes_get_only_the_files_that_their_tasks_need(swarm: Any) -> None:
    control = swarm.control
    wanted, other = await create(control, "wanted", b"1"), await create(control, "other", b"2")
    config_spec = specs_pb2.ConfigSpec(
        annotations=types_pb2.Annotations(name="page"), data=bytes(900_000)
    )
    config = (await control.CreateConfig(pb.CreateConfigRequest(spec=config_spec))).config
    assert config.spec.data == config_spec.data
    engine = await swarm.worker()
    session = await engine.register()
    await swarm.use_scheduler()
    spec = service_with("web", [wanted], config)
    service = (await control.CreateService(pb.CreateServiceRequest(spec=spec))).service
    sent = await session.assignments.until(
        lambda stream: [
            change.assignment for message in stream.messages for change in message.changes
        ]
    )
    assert [each.WhichOneof("item") for each in sent] == ["config", "secret", "task"]
    assert sent[0].config.spec.data == config_spec.data
    assert (sent[1].secret.id, sent[1].secret.spec.data) == (wanted.id, b"1")

    remove = pb.RemoveSecretRequest(secret_id=wanted.id)
    code, text = await refused(control.RemoveSecret(remove))
    assert code == "INVALID_ARGUMENT"
    assert text == "secret 'wanted' is in use by the following service: web"
    await control.RemoveSecret(pb.RemoveSecretRequest(secret_id=other.id))
    gone = pb.CreateServiceRequest(spec=service_with("new", [other]))
    assert (await refused(control.CreateService(gone)))[1] == "secret not found: other"

    await control.RemoveService(pb.RemoveServiceRequest(service_id=service.id))
    await control.RemoveSecret(remove)
