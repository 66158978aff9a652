"""Detects changes to the data plane's sysctls.

They are polled, because the kernel sends notifications for only a few of them.

Their files stay open: then a read takes a microsecond, and works from any network namespace. An
open file keeps neither its interface nor its namespace alive.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from agent.dataplane.plan.objects import Sysctl
from agent.linux.descriptors import lifted_if_plenty
from agent.linux.sysctl import IpSysctls
from swarm.errors import SwarmError

READS_PER_STEP: Final = 1024
OPENS_PER_STEP: Final = 64
"""Maximum number of sysctls opened in one worker call, so that attaches are not delayed."""

_ANNOUNCED: Final = ("/ip_forward", "/forwarding", "/rp_filter", "/proxy_arp")
"""Suffixes of the sysctls that are only read after an RTM_NEWNETCONF notification."""
_CLOSED: Final = -1
_MAX_VALUE: Final = 64


@dataclass(slots=True)
class Polled:
    """A watched sysctl and its last known value."""

    scope: str
    wanted: Sysctl
    text: bytes
    is_minimum: bool
    descriptor: int = _CLOSED


class SysctlMonitor:
    """Polls the sysctls of the host and all routers for changes.

    Args:
        inside: enters the network namespace of a scope.

    Attributes:
        announced: set it when the kernel announces a change of a sysctl.
    """

    def __init__(self, inside: Callable[[str], contextlib.AbstractContextManager[None]]) -> None:
        self._inside = inside
        # By scope and path. Each sysctl is in one of these.
        self._closed: dict[tuple[str, str], Polled] = {}
        self._silent: dict[tuple[str, str], Polled] = {}
        self._announcing: dict[tuple[str, str], Polled] = {}
        self.announced = False

    def __contains__(self, key: tuple[str, str]) -> bool:
        return key in self._silent or key in self._announcing or key in self._closed

    def add(self, scope: str, wanted: Sysctl, *, is_minimum: bool = False) -> None:
        """Watch a sysctl until its interface or scope is removed.

        With ``is_minimum``, larger values are accepted too.
        """
        self._remove((scope, wanted.path))
        text = f"{wanted.value}\n".encode()
        self._closed[scope, wanted.path] = Polled(scope, wanted, text, is_minimum)

    def remove_scope(self, scope: str) -> None:
        for key in (*self._closed, *self._silent, *self._announcing):
            if key[0] == scope:
                self._remove(key)

    def close(self) -> None:
        for key in (*self._closed, *self._silent, *self._announcing):
            self._remove(key)

    def _remove(self, key: tuple[str, str]) -> None:
        self._closed.pop(key, None)
        polled = self._silent.pop(key, None) or self._announcing.pop(key, None)
        if polled is not None:
            os.close(polled.descriptor)
            polled.descriptor = _CLOSED

    def steps(self) -> list[list[Polled]]:
        """Return the sysctls that are due for polling, in batches for :meth:`read`."""
        due = list(self._silent.values())
        if self.announced:
            due += self._announcing.values()
        self.announced = False
        closed = sorted(self._closed.values(), key=lambda sysctl: sysctl.scope)
        batches = []
        for items, size in ((due, READS_PER_STEP), (closed, OPENS_PER_STEP)):
            batches += [items[start : start + size] for start in range(0, len(items), size)]
        return batches

    def read(self, step: Sequence[Polled]) -> list[Polled]:
        """Read a batch of sysctls, and return the ones that have changed to a wrong value.

        Each change is reported once.
        """
        changed: list[Polled] = []
        closed: list[Polled] = []
        for polled in step:
            try:
                text = os.pread(polled.descriptor, _MAX_VALUE, 0)
                if text != polled.text:
                    polled.text = text
                    changed.append(polled)
            except OSError:
                if polled.descriptor == _CLOSED:
                    closed.append(polled)
                else:  # its interface is gone
                    self._remove((polled.scope, polled.wanted.path))
        for scope, group in itertools.groupby(closed, lambda sysctl: sysctl.scope):
            with contextlib.suppress(SwarmError), self._inside(scope), IpSysctls() as sysctls:
                changed += self._open(sysctls, tuple(group))
        return [sysctl for sysctl in changed if _is_wrong(sysctl)]

    def restore(self, polled: Polled) -> None:
        """Reset a sysctl to its wanted value.

        Raises:
            HostError: the kernel refused.
        """
        with self._inside(polled.scope), IpSysctls() as sysctls:
            sysctls.write(polled.wanted.path, polled.wanted.value)
        polled.text = f"{polled.wanted.value}\n".encode()

    def _open(self, sysctls: IpSysctls, closed: Sequence[Polled]) -> Iterator[Polled]:
        """Open sysctls, and yield those that have changed.

        If descriptors are scarce, they are closed again.
        """
        for polled in closed:
            key = polled.scope, polled.wanted.path
            if self._closed.get(key) is not polled:  # removed or replaced since the steps were made
                continue
            try:
                with os.fdopen(sysctls.open(key[1], os.O_RDONLY), "rb", buffering=0) as file:
                    text = file.read(_MAX_VALUE)
                    descriptor = lifted_if_plenty(file.fileno())
            except FileNotFoundError:
                del self._closed[key]
                continue
            except OSError:
                continue
            if descriptor is not None:
                polled.descriptor = descriptor
                opened = self._announcing if key[1].endswith(_ANNOUNCED) else self._silent
                opened[key] = self._closed.pop(key)
            if text != polled.text:
                polled.text = text
                yield polled


def _is_wrong(polled: Polled) -> bool:
    if polled.is_minimum:
        return int(polled.text) < int(polled.wanted.value)
    return polled.text.decode().split() != polled.wanted.value.split()
