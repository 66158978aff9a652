"""Handlers for ``/secrets`` and ``/configs``.

The docker command updates them only in ``stack deploy``. Its updates are marked as ``deploying``,
because the body looks the same for an empty file as for a program that leaves the content out.
"""

from __future__ import annotations

from swarm.api.docker.swarmkit import control_pb2, specs_pb2, types_pb2
from swarm.docker.convert import to_json
from swarmctl.engineapi.request import Call, labels_of, read_spec
from swarmctl.engineapi.transport.responses import Response, answer


async def list_(call: Call) -> Response:
    filters = call.filters(("names", "name", "id", "label"))
    catalog = call.daemon.secrets if _is_about_secrets(call) else call.daemon.configs
    objects = await catalog.list(
        names=filters.get("names", ()),
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
    )
    return answer(list(map(to_json, objects)))


async def inspect(call: Call) -> Response:
    catalog = call.daemon.secrets if _is_about_secrets(call) else call.daemon.configs
    return answer(to_json(await catalog.find(call.name)))


def _is_about_secrets(call: Call) -> bool:
    return call.path.startswith("/secrets")


async def create_secret(call: Call) -> Response:
    spec, _ = read_spec(specs_pb2.SecretSpec, await call.body())
    created = await call.daemon.control.CreateSecret(control_pb2.CreateSecretRequest(spec=spec))
    return answer({"ID": created.secret.id}, status=201)


async def update_secret(call: Call) -> Response:
    secret = await call.daemon.secrets.find(call.name)
    spec, _ = read_spec(specs_pb2.SecretSpec, await call.body())
    request = control_pb2.UpdateSecretRequest(
        secret_id=secret.id,
        secret_version=types_pb2.Version(index=call.object_version()),
        spec=spec,
        deploying=call.from_docker_command,
    )
    await call.daemon.control.UpdateSecret(request)
    return answer()


async def remove_secret(call: Call) -> Response:
    secret = await call.daemon.secrets.find(call.name)
    await call.daemon.control.RemoveSecret(control_pb2.RemoveSecretRequest(secret_id=secret.id))
    return answer(status=204)


async def create_config(call: Call) -> Response:
    spec, _ = read_spec(specs_pb2.ConfigSpec, await call.body())
    created = await call.daemon.control.CreateConfig(control_pb2.CreateConfigRequest(spec=spec))
    return answer({"ID": created.config.id}, status=201)


async def update_config(call: Call) -> Response:
    config = await call.daemon.configs.find(call.name)
    spec, _ = read_spec(specs_pb2.ConfigSpec, await call.body())
    request = control_pb2.UpdateConfigRequest(
        config_id=config.id,
        config_version=types_pb2.Version(index=call.object_version()),
        spec=spec,
        deploying=call.from_docker_command,
    )
    await call.daemon.control.UpdateConfig(request)
    return answer()


async def remove_config(call: Call) -> Response:
    config = await call.daemon.configs.find(call.name)
    await call.daemon.control.RemoveConfig(control_pb2.RemoveConfigRequest(config_id=config.id))
    return answer(status=204)
