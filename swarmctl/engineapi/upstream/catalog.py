"""Lists and looks up the cluster's objects, such as its nodes or services."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, Generic, ParamSpec, Protocol, TypeVar

from swarm.identity.ids import ID_LENGTH
from swarm.util.lookup import lookup
from swarmctl.engineapi.errors import not_found

MAX_VALUES: Final = 1000
"""Maximum number of filter values or service IDs per call. Managers enforce a similar limit."""


class _HasId(Protocol):
    @property
    def id(self) -> str: ...


T = TypeVar("T", bound=_HasId)
P = ParamSpec("P")
Filters = TypeVar("Filters")
Response = TypeVar("Response")


class Catalog(Generic[P, T]):
    """The objects of one kind.

    Args:
        kind: their name in error messages.
        filters: the message that selects them. Its fields are the keywords of :meth:`list`.
        request: sends the list request.
        objects_in: extracts them from the response.
    """

    def __init__(
        self,
        kind: str,
        filters: Callable[P, Filters],
        request: Callable[[Filters], Awaitable[Response]],
        objects_in: Callable[[Response], Sequence[T]],
    ) -> None:
        async def fetch(*args: P.args, **kwargs: P.kwargs) -> Sequence[T]:
            return objects_in(await request(filters(*args, **kwargs)))

        self._kind = kind
        self._fetch: Callable[..., Awaitable[Sequence[T]]] = fetch

    async def list(self, *args: P.args, **filters: P.kwargs) -> Sequence[T]:
        """List the objects that match all filters."""
        return await self._fetch(*args, **filters)

    async def with_ids(self, prefixes: Collection[str]) -> Sequence[T]:
        """List the objects that have one of these IDs or ID prefixes."""
        return await in_batches(prefixes, lambda batch: self._fetch(id_prefixes=batch))

    async def with_names(self, names: Collection[str]) -> Sequence[T]:
        """List the objects that have one of these names. Nodes match by hostname."""
        return await in_batches(names, lambda batch: self._fetch(names=batch))

    async def find(self, text: str) -> T:
        """Look up an object by ID, name or ID prefix, in that order."""
        if len(text) == ID_LENGTH:
            for candidate in await self._fetch(id_prefixes=[text]):
                if candidate.id == text:
                    return candidate
        by_name = await self._fetch(names=[text])
        name = text if by_name else ""
        matches = by_name or await self._fetch(id_prefixes=[text])
        match = lookup(self._kind, text, matches, lambda candidate: (candidate.id, name))
        if match is None:
            raise not_found(self._kind, text)
        return match


async def in_batches(
    values: Collection[str], fetch: Callable[[list[str]], Awaitable[Sequence[T]]]
) -> Sequence[T]:
    """List the objects that match any of a filter's ``values``. An empty set matches nothing."""
    texts = sorted(values)
    by_id: dict[str, T] = {}
    for start in range(0, len(texts), MAX_VALUES):
        by_id |= {item.id: item for item in await fetch(texts[start : start + MAX_VALUES])}
    return tuple(by_id.values())
