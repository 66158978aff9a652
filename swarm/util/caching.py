"""A memory-bounded cache for functions whose ``bytes`` arguments can be large."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import Final, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")

MAX_CACHED_BYTES: Final = 32 * 1024 * 1024
"""Maximum total size of the ``bytes`` arguments in one function's cache."""


def bytes_cache(maxsize: int) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Like ``lru_cache``, but clear the cache once its arguments exceed ``MAX_CACHED_BYTES``.

    A limit on the number of entries alone would let a few thousand large specs take gigabytes.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        taken = 0

        @wraps(function)
        def on_miss(*args: P.args, **kwargs: P.kwargs) -> T:
            nonlocal taken
            size = sum(len(arg) for arg in (*args, *kwargs.values()) if isinstance(arg, bytes))
            taken += size
            if taken > MAX_CACHED_BYTES:
                cached.cache_clear()
                taken = size
            return function(*args, **kwargs)

        cached = lru_cache(maxsize)(on_miss)
        return cast("Callable[P, T]", cached)

    return decorate
