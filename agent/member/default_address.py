"""Applies dockerd's ``swarm-default-advertise-addr`` to a new swarm. A join ignores it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog

from agent.engines.detect import find_engine
from agent.member.address import Addresses
from agent.member.addressing import choose_addresses
from agent.member.settings import AddressOptions
from swarm.docker import process
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.util.disk import on_disk

SETTING: Final = "swarm-default-advertise-addr"
PING_SECONDS: Final = 10.0
"""Timeout for finding the engine's process, in seconds."""

log = structlog.get_logger(component="member")


async def choose_first_addresses(
    options: AddressOptions, engine: Path | None
) -> tuple[Addresses, list[str]]:
    """Return the addresses of a swarm's first manager, and warnings.

    ``engine`` is the daemon's option ``--engine``. An unusable setting is no error if an address
    can be chosen without it.
    """
    default = "" if options.advertise_addr else await on_disk(read_setting, engine)
    if not default:
        return await choose_addresses(options), []
    try:
        addresses = await choose_addresses(replace(options, advertise_addr=default))
    except (InvalidArgumentError, PreconditionError) as error:
        reason = str(error)
    else:
        if addresses.listen_host in {"", addresses.local_advertise}:
            return addresses, []
        reason = f"the node listens only on {addresses.listen_host}"
    warning = f"Docker's {SETTING} is ignored ({reason})"
    log.warning("engine.setting.ignored", setting=SETTING, reason=reason)
    try:
        return await choose_addresses(options), [warning]
    except PreconditionError as error:
        raise PreconditionError(f"{warning}; {error}") from error


def read_setting(engine: Path | None) -> str:
    """Return the running engine's default advertise address, or "". This call blocks."""
    socket = find_engine(engine)
    if socket is None:
        return ""
    try:
        pid = process.answering_process(socket, PING_SECONDS)
        return str(next(iter(process.setting(Path(f"/proc/{pid}"), SETTING)), ""))
    except (OSError, HostError) as error:
        log.info("engine.setting.unknown", setting=SETTING, reason=str(error))
        return ""
