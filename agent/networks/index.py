"""Finds this node's endpoints without going through all of them."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from operator import attrgetter
from typing import Generic, TypeVar

from agent.networks.attachment import Attachment

K = TypeVar("K", bound=Hashable)


def oldest_first(attachments: Iterable[Attachment]) -> list[Attachment]:
    return sorted(attachments, key=attrgetter("order"))


class Groups(Generic[K]):
    """Endpoints, grouped by one of their properties."""

    def __init__(self, key: Callable[[Attachment], K]) -> None:
        self._key = key
        self._groups: dict[K, dict[str, Attachment]] = {}

    def __getitem__(self, key: K) -> list[Attachment]:
        """Return the endpoints of a group, oldest first. An unknown group has none."""
        return oldest_first(self._groups.get(key, {}).values())

    def add(self, attachment: Attachment) -> None:
        self._groups.setdefault(self._key(attachment), {})[attachment.endpoint_id] = attachment

    def remove(self, attachment: Attachment) -> None:
        key = self._key(attachment)
        del self._groups[key][attachment.endpoint_id]
        if not self._groups[key]:
            del self._groups[key]


class AttachmentIndex:
    """The endpoints on all overlay networks of this node.

    Attributes:
        by_task: the key is the ID of the task or attachment in the managers' store.
        by_kind: the key is the namespace's owner, and whether the container is standalone.
    """

    def __init__(self) -> None:
        self.by_id: dict[str, Attachment] = {}
        self.by_container = Groups(lambda own: own.container_id)
        self.by_task = Groups(lambda own: own.attachment_id)
        self.by_sandbox = Groups(lambda own: own.sandbox)
        self.by_kind = Groups(lambda own: (own.owner, own.service is None))
        self._all_groups = (self.by_container, self.by_task, self.by_sandbox, self.by_kind)

    def put(self, attachment: Attachment) -> None:
        """Add or replace an endpoint."""
        self.remove(attachment.endpoint_id)
        self.by_id[attachment.endpoint_id] = attachment
        for groups in self._all_groups:
            groups.add(attachment)

    def remove(self, endpoint_id: str) -> None:
        if attachment := self.by_id.pop(endpoint_id, None):
            for groups in self._all_groups:
                groups.remove(attachment)

    def select(self, endpoint_ids: Iterable[str]) -> list[Attachment]:
        """Return those of some endpoints that exist, oldest first."""
        return oldest_first(self.by_id[id_] for id_ in endpoint_ids if id_ in self.by_id)
