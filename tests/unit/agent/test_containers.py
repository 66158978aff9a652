"""Containers and their networks in the local API.

Files and hard links stand for namespaces and their paths.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.api.containers import Containers, find_namespace
from agent.networks import Attachment, AttachRequest, NetnsOwner
from agent.runtime.spec import Container, ContainerSpec, State


def attachment(path: Path, number: int = 1, *, owner: NetnsOwner = NetnsOwner.OTHER) -> Attachment:
    return Attachment(
        endpoint_id=f"{number:064x}",
        attachment_id=f"task{number}",
        network_id="net1",
        target="blue",
        container_id=f"{number:064x}",
        container_name=f"c{number}",
        netns=str(path),
        interface="eth0",
        mac="02:42:0a:00:01:02",
        addresses=("10.0.1.2/24",),
        owner=owner,
    )


def created(path: Path) -> Path:
    path.write_bytes(b"")
    return path


def test_namespace_is_found_by_any_of_its_paths(tmp_path: Path) -> None:
    path, other = created(tmp_path / "a"), tmp_path / "b"
    other.hardlink_to(path)
    entries = [attachment(created(tmp_path / "c"), 2), attachment(path)]
    assert find_namespace(str(other), entries) is entries[1]
    assert find_namespace(str(created(tmp_path / "d")), entries) is None


def test_containers_and_missing_namespaces_are_not_found(tmp_path: Path) -> None:
    path = created(tmp_path / "a")
    assert find_namespace(str(path), [attachment(path, owner=NetnsOwner.AGENT)]) is None
    assert find_namespace(str(tmp_path / "none"), [attachment(tmp_path / "none")]) is None
    assert find_namespace(str(path), [attachment(tmp_path / "none")]) is None


class FakeRuntime:
    """Keeps one container, as the real one does over a restart of the agent."""

    on_exit: Any = None
    container: Container

    def list(self) -> tuple[Container, ...]:
        return ()

    def get(self, _: str) -> Container:
        return self.container

    async def create(self, spec: ContainerSpec) -> Container:
        self.container = Container(spec=spec, state=State.CREATED, netns_path="/run/netns/c1")
        return self.container

    async def set_addresses(self, *_: object) -> None: ...

    async def start(self, _: str) -> None: ...


class FakeNetworks:
    def __init__(self) -> None:
        self.requests: list[AttachRequest] = []
        self.connector = self

    async def attach(self, request: AttachRequest) -> Attachment:
        self.requests.append(request)
        return attachment(Path(request.netns))

    def attachments(self, _: str | None = None) -> list[Attachment]:
        return []


async def test_networks_are_attached_as_requested_when_the_container_starts() -> None:
    runtime, networks = FakeRuntime(), FakeNetworks()

    async def started() -> FakeNetworks:
        return networks

    member = SimpleNamespace(
        networks=lambda: networks,
        started_networks=started,
        status=SimpleNamespace(current_networks=networks),
    )
    containers = Containers(runtime, member)  # type: ignore[arg-type]
    request = AttachRequest(
        target="blue",
        container_id="c" * 64,
        container_name="web",
        netns="",
        aliases=("a", "b"),
        ipv4="10.0.0.5",
    )
    spec = ContainerSpec(id="c" * 64, name="web", argv=("true",), created_at=0.0)
    await containers.create(spec, [request], ())
    await containers.start("web")
    assert networks.requests == [dataclasses.replace(request, netns="/run/netns/c1")]
