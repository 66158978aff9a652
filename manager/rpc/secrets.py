"""The Control API's RPCs for secrets and configs, which share one implementation."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from manager.cluster.file_versions import update_file
from manager.cluster.secrets import check_file, create_file, remove_file
from manager.cluster.versions import SeenVersion
from manager.rpc.access import Caller
from manager.rpc.filters import has_labels, select
from manager.rpc.requests import StoreClient, required, required_field
from manager.store import ObjectTable, TooLargeError, Transaction, View
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2 as pb
from swarm.model import Config, ConfigSpec, Secret, SecretSpec


class Files:
    """Implements the RPCs for either secrets or configs.

    Args:
        client: access to the store.
        kind: Secret or Config.
        spec: the class of its spec.
    """

    def __init__(self, client: StoreClient, kind: type[Any], spec: type[Any]) -> None:
        self._client = client
        self._kind = kind
        self._spec = spec
        self._name = kind.__name__.lower()

    async def get(self, request: Any) -> Any:
        item = self._table(await self._client.read()).require(self._id(request))
        return self._answer("Get", item)

    async def list(self, request: Any) -> Any:
        filters = request.filters
        table = self._table(await self._client.read())
        shown = []
        for item in select(table, filters):
            if item.retired and item.id not in filters.id_prefixes:
                continue
            if has_labels(item.spec.annotations.labels, filters.labels):
                shown.append(self._encode(item))
        answer: Any = getattr(pb, f"List{self._kind.__name__}sResponse")
        return answer(**{f"{self._name}s": shown})

    async def create(self, request: Any, caller: Caller) -> Any:
        spec = codec.decode(self._spec, required_field(request, "spec"))
        check_file(spec)
        item = self._kind(id=caller.new_id(), spec=spec)
        view = await self._client.write(caller, lambda tx: create_file(tx, item))
        return self._answer("Create", self._table(view).get(item.id) or item)

    async def update(self, request: Any, caller: Caller) -> Any:
        item_id = self._id(request)
        version = required_field(request, f"{self._name}_version").index
        spec = codec.decode(self._spec, required_field(request, "spec"))

        def build(tx: Transaction) -> None:
            item = self._table(tx).require(item_id)
            SeenVersion(version).check(item)
            update_file(tx, item, spec, new_id=caller.new_id(), deploying=request.deploying)

        try:
            table = self._table(await self._client.write(caller, build))
        except TooLargeError as error:
            raise TooLargeError(
                f"the old and the new content of {spec.annotations.name} and the services that "
                f"use it exceed 1 MiB together: give the new {self._name} another name"
            ) from error
        return self._answer("Update", table.find(spec.annotations.name) or table.require(item_id))

    async def remove(self, request: Any, caller: Caller) -> Any:
        item_id = self._id(request)
        await self._client.write(
            caller, lambda tx: remove_file(tx, self._table(tx).require(item_id))
        )
        return getattr(pb, f"Remove{self._kind.__name__}Response")()

    def _table(self, view: View) -> ObjectTable[Any]:
        return view.secrets if self._kind is Secret else view.configs

    def _id(self, request: Any) -> str:
        return required(getattr(request, f"{self._name}_id"), f"{self._name} ID")

    def _encode(self, item: Secret | Config) -> Any:
        """Encode a secret or config as a message. A secret's data is omitted."""
        if isinstance(item, Secret):
            return codec.encode(replace(item, spec=replace(item.spec, data=b"")))
        return codec.encode(item)

    def _answer(self, method: str, item: Secret | Config) -> Any:
        answer = getattr(pb, f"{method}{self._kind.__name__}Response")
        return answer(**{self._name: self._encode(item)})


class FileCalls:
    """Base class with the secret and config RPCs of ``docker.swarmkit.v1.Control``."""

    def __init__(self, client: StoreClient) -> None:
        self._secrets = Files(client, Secret, SecretSpec)
        self._configs = Files(client, Config, ConfigSpec)

    async def GetSecret(self, request: pb.GetSecretRequest, caller: Caller) -> Any:
        return await self._secrets.get(request)

    async def ListSecrets(self, request: pb.ListSecretsRequest, caller: Caller) -> Any:
        return await self._secrets.list(request)

    async def CreateSecret(self, request: pb.CreateSecretRequest, caller: Caller) -> Any:
        return await self._secrets.create(request, caller)

    async def UpdateSecret(self, request: pb.UpdateSecretRequest, caller: Caller) -> Any:
        return await self._secrets.update(request, caller)

    async def RemoveSecret(self, request: pb.RemoveSecretRequest, caller: Caller) -> Any:
        return await self._secrets.remove(request, caller)

    async def GetConfig(self, request: pb.GetConfigRequest, caller: Caller) -> Any:
        return await self._configs.get(request)

    async def ListConfigs(self, request: pb.ListConfigsRequest, caller: Caller) -> Any:
        return await self._configs.list(request)

    async def CreateConfig(self, request: pb.CreateConfigRequest, caller: Caller) -> Any:
        return await self._configs.create(request, caller)

    async def UpdateConfig(self, request: pb.UpdateConfigRequest, caller: Caller) -> Any:
        return await self._configs.update(request, caller)

    async def RemoveConfig(self, request: pb.RemoveConfigRequest, caller: Caller) -> Any:
        return await self._configs.remove(request, caller)
