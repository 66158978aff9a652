"""Manages containers and their networks, and attaches external network namespaces."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from agent.member.member import Member
from agent.networks import Attachment, AttachRequest
from agent.ports.hostports import HostPort
from agent.runtime.runtime import Runtime
from agent.runtime.spec import Container, ContainerSpec, State
from swarm.errors import (
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
)
from swarm.settings import policy
from swarm.settings.ineffective_labels import check_labels, check_mode
from swarm.settings.labels import Place
from swarm.util.files import from_json
from swarm.util.lookup import lookup

MAX_NETWORKS: Final = 64

log = structlog.get_logger(component="containers")


class Containers:
    """This host's containers and their endpoints. All error messages are user-facing.

    Args:
        runtime: runs the containers; its ``on_exit`` is set here.
        member: provides the networks.
    """

    def __init__(self, runtime: Runtime, member: Member) -> None:
        self._runtime = runtime
        self._member = member
        runtime.on_exit = lambda container: member.container_gone(container.spec.id)

    async def create(
        self, spec: ContainerSpec, networks: Sequence[AttachRequest], publish: Sequence[str]
    ) -> Container:
        """Create a container's namespaces. Its networks are attached later, by :meth:`start`."""
        if len(networks) > MAX_NETWORKS:
            raise InvalidArgumentError(f"a container can be on at most {MAX_NETWORKS} networks")
        if len({request.target for request in networks}) != len(networks):
            raise InvalidArgumentError("a network is specified twice")
        if publish and not networks:
            raise PreconditionError("publishing ports requires a network: specify one")
        policy.check_labels(spec.labels, standalone=True)
        check_labels(spec.labels, Place.CONTAINER)
        for text in publish:
            HostPort.parse(text)
        if networks:
            await self._member.started_networks()
        stored = tuple(json.dumps(dataclasses.asdict(request)) for request in networks)
        return await self._runtime.create(dataclasses.replace(spec, networks=stored))

    async def start(self, reference: str) -> list[Attachment]:
        """Attach a created container to its networks in order, then start its command.

        If anything fails, the container is detached again. It can be started later, unless it has
        ``auto_remove``.
        """
        workload = self._runtime.get(reference)
        spec = workload.spec
        if workload.state is not State.CREATED:
            raise PreconditionError(f"container {spec.name} has already been started")
        requests = [from_json(AttachRequest, json.loads(text)) for text in spec.networks]
        attached: list[Attachment] = []
        try:
            for request in requests:
                attached.append(await self._attach(request, workload))  # undone on failure
            _check_published(requests, attached)
            for attachment in attached if policy.ALLOW in spec.labels else ():
                check_mode(self._member.networks().find(attachment.network_id).network.spec)
            await self._update_hosts_file(spec.id)
            await self._runtime.start(spec.id)
        except BaseException:
            if attached:
                await asyncio.shield(self._undo(attached))
            with suppress(NotFoundError):
                if spec.auto_remove and self._runtime.get(spec.id).state is State.CREATED:
                    await asyncio.shield(self._runtime.remove(spec.id))
                elif spec.auto_remove and self._runtime.get(spec.id).state.over:
                    await self._runtime.wait(spec.id)
            raise
        return self.endpoints(spec.id)

    async def remove(self, reference: str, *, force: bool) -> str:
        """Detach and remove a container; return its id."""
        workload = self._runtime.get(reference)
        if workload.state is State.CREATED:  # A started container is detached when it exits.
            await self._member.container_gone(workload.spec.id)
        await self._runtime.remove(workload.spec.id, force=force)
        return workload.spec.id

    async def connect(self, request: AttachRequest) -> Attachment:
        """Attach a created or running container to an additional network."""
        workload = self._runtime.get(request.container_id)
        if workload.state.over:
            raise PreconditionError(f"container {workload.spec.name} is not running")
        attachment = await self._attach(request, workload)
        await self._update_hosts_file(request.container_id)
        return attachment

    async def disconnect(self, reference: str, network: str, *, force: bool = False) -> None:
        """Detach a container or a named external namespace from a network."""
        container_id = self._container_id(reference)
        networks = self._member.networks()
        network_id = networks.find(network).network.id
        for attachment in networks.attachments(container_id):
            if attachment.network_id == network_id:
                await networks.detacher.detach(attachment.endpoint_id)
                await self._update_hosts_file(container_id)
                return
        if not force:
            raise NotFoundError(f"container {reference} is not connected to network {network}")

    async def identify(self, netns: str) -> tuple[str, str]:
        """Return the container ID and name of an external network namespace.

        Both are generated if the namespace is not attached yet.
        """
        attachments = self._member.networks().attachments()
        known = await asyncio.to_thread(find_namespace, netns, attachments)
        if known is not None:
            return known.container_id, known.container_name
        container_id = secrets.token_hex(32)
        return container_id, container_id[:12]

    async def detach_namespace(self, reference: str, network: str = "") -> None:
        """Detach an external network namespace from one network, or from all networks.

        Args:
            reference: the namespace's name, or a prefix of an endpoint ID.
            network: a name, ID or ID prefix. An empty string selects all networks.
        """
        if not reference:
            raise InvalidArgumentError("no endpoint was specified")
        networks = self._member.networks()
        foreign = [entry for entry in networks.attachments() if entry.owner.is_foreign]
        selected = [entry for entry in foreign if entry.container_name == reference]
        if not selected:
            match = lookup("endpoint", reference, foreign, lambda entry: (entry.endpoint_id, ""))
            selected = [match] if match else []
        if network:
            network_id = networks.find(network).id
            selected = [entry for entry in selected if entry.network_id == network_id]
        if not selected:
            raise NotFoundError(f"no such attached namespace: {reference}")
        for entry in reversed(selected):
            await networks.detacher.detach(entry.endpoint_id)

    def endpoints(self, container_id: str | None = None) -> list[Attachment]:
        """Return the endpoints of this host, or of one container.

        The list is empty if the host is not part of a swarm.
        """
        networks = self._member.status.current_networks
        return [] if networks is None else networks.attachments(container_id)

    def _container_id(self, reference: str) -> str:
        try:
            return self._runtime.get(reference).spec.id
        except NotFoundError:
            for endpoint in self.endpoints():
                if endpoint.owner.is_foreign and reference in {
                    endpoint.container_name,
                    endpoint.container_id,
                }:
                    return endpoint.container_id
            raise

    async def _attach(self, request: AttachRequest, workload: Container) -> Attachment:
        labels = dict(workload.spec.labels)
        request = dataclasses.replace(request, netns=workload.netns_path, labels=labels)
        return await self._member.networks().connector.attach(request)

    async def _update_hosts_file(self, container_id: str) -> None:
        """Write the container's current addresses into its /etc/hosts."""
        addresses = []
        for endpoint in self.endpoints(container_id):
            addresses += [address.partition("/")[0] for address in endpoint.addresses]
        try:
            await self._runtime.set_addresses(container_id, addresses)
        except (NotFoundError, OSError):
            return  # not a container of ours, or removed in the meantime

    async def _undo(self, attached: Iterable[Attachment]) -> None:
        for attachment in reversed(list(attached)):
            try:
                await self._member.networks().detacher.detach(attachment.endpoint_id)
            except SwarmError as error:
                log.warning(
                    "container.undo.failed", endpoint=attachment.endpoint_id, reason=str(error)
                )


def _check_published(requests: Iterable[AttachRequest], attached: Iterable[Attachment]) -> None:
    wants_ports = any(request.publish for request in requests)
    has_ports = any(attachment.published for attachment in attached)
    if wants_ports and not has_ports:
        raise PreconditionError(
            "no port can be published: all networks of the container are internal"
        )


def find_namespace(path: str, attachments: Iterable[Attachment]) -> Attachment | None:
    """Return an existing attachment of the external network namespace at ``path``, if any.

    Namespaces are compared by inode, because one namespace can have several paths.

    Blocks; call it in a worker thread.
    """
    try:
        namespace = Path(path).stat()
    except OSError:
        return None
    for attachment in attachments:
        try:
            if attachment.owner.is_foreign and os.path.samestat(
                Path(attachment.netns).stat(), namespace
            ):
                return attachment
        except OSError:
            continue  # that namespace is gone
    return None
