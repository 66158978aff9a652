"""Resolves a container's user and group, using the host's ``passwd`` and ``group`` files."""

from __future__ import annotations

import grp
import os
import pwd
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from swarm.errors import InvalidArgumentError

T = TypeVar("T")

MAX_ID: Final = 2**31 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    """The IDs of the user's supplementary groups."""
    home: str = "/root"


def find_user(text: str) -> User:
    """Return the user for ``NAME|UID[:GROUP|GID]``; root if it is empty.

    Raises:
        InvalidArgumentError: there is no such user or group.
    """
    name, _, group = text.partition(":")
    entry = _find(pwd.getpwnam, pwd.getpwuid, name or "0")
    if entry is None and not _is_id(name):
        raise InvalidArgumentError(
            f"unable to find user {name}: no matching entries in passwd file"
        )
    uid = int(name) if entry is None else entry.pw_uid
    home = "/" if entry is None else entry.pw_dir
    if not group:
        if entry is None:
            return User(uid=uid, home=home)
        groups = tuple(os.getgrouplist(entry.pw_name, entry.pw_gid))
        return User(uid=uid, gid=entry.pw_gid, groups=groups, home=home)
    group_entry = _find(grp.getgrnam, grp.getgrgid, group)
    if group_entry is None and not _is_id(group):
        raise InvalidArgumentError(
            f"unable to find group {group}: no matching entries in group file"
        )
    group_id = int(group) if group_entry is None else group_entry.gr_gid
    return User(uid=uid, gid=group_id, home=home)


def _find(by_name: Callable[[str], T], by_id: Callable[[int], T], text: str) -> T | None:
    try:
        return by_id(int(text)) if _is_id(text) else by_name(text)
    except (KeyError, ValueError):
        return None


def _is_id(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) < 11 and int(text) <= MAX_ID
