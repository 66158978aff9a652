"""Retries an update that conflicts with another change."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Final, ParamSpec, TypeVar

from swarm.errors import StaleError

P = ParamSpec("P")
T = TypeVar("T")

UPDATE_ATTEMPTS: Final = 5


def retry_if_changed(update: Callable[P, T]) -> Callable[P, T]:
    """Repeat a function that reads and then updates an object, if the object changed in between.

    Managers change objects too, for example their status. Do not use this for a rollback: if
    managers have just rolled the service back, a second rollback would undo that.
    """

    @functools.wraps(update)
    def repeat(*args: P.args, **kwargs: P.kwargs) -> T:
        for _ in range(UPDATE_ATTEMPTS - 1):
            with contextlib.suppress(StaleError):
                return update(*args, **kwargs)
        return update(*args, **kwargs)

    return repeat
