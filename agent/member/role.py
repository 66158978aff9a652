"""Runs the manager process while this node has the manager role."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Final

import structlog

from agent.config import Options
from agent.lifecycle.supervision import cancel
from agent.member.address import Addresses
from agent.member.certificate import is_manager
from agent.member.manager import ManagerProcess, current_config, join_config
from agent.member.state import StateDirectory
from agent.member.status import MemberStatus
from agent.member.waits import MemberWaits
from swarm.contract import NOT_LOCKED, WRONG_UNLOCK_KEY
from swarm.errors import HostError, PreconditionError, UnavailableError
from swarm.identity.certs import Credentials
from swarm.identity.unlock import format_unlock_key, parse_unlock_key

MANAGER_TIMEOUT: Final = 75.0
"""Timeout for an unlocked manager to become ready, in seconds. It keeps starting afterwards."""

UNLOCK_TIMEOUT: Final = 3.0
"""How long ``swarm unlock`` waits for the node to become active, in seconds."""

REJOIN_PAUSE: Final = 2.0
"""Interval between checks whether a removed manager should rejoin, in seconds.

It is long enough for a demotion to reach this node first.
"""

log = structlog.get_logger(component="member")


class ManagerRole:
    """Starts, unlocks and stops this node's manager, and follows promotions and demotions.

    Args:
        changing: the member's lock, which a change of role holds.
        group: owns the asyncio task that watches the process.
        process: creates the manager's supervisor.

    Attributes:
        manager: this node's manager process, or None on a worker.
    """

    def __init__(
        self,
        settings: Options,
        status: MemberStatus,
        *,
        changing: asyncio.Lock,
        waits: MemberWaits,
        state_dir: StateDirectory,
        group: asyncio.TaskGroup,
        process: type[ManagerProcess],
    ) -> None:
        self._settings = settings
        self._status = status
        self._changing = changing
        self._waits = waits
        self._state_dir = state_dir
        self._group = group
        self._process = process
        self.manager: ManagerProcess | None = None
        self._manager_task: asyncio.Task[None] | None = None

    def start_manager(self, unlock_key: bytes = b"") -> ManagerProcess:
        manager = self.manager = self._process(
            state_dir=self._settings.state_dir,
            run_dir=self._settings.run_dir,
            log_level=self._settings.log_level,
            configure=self._configure_manager,
        )
        if unlock_key:
            manager.unlock(format_unlock_key(unlock_key))
        self._manager_task = self._group.create_task(self._keep_managing(manager))
        return manager

    async def stop_manager(self) -> None:
        await cancel(self._manager_task)
        self._manager_task = self.manager = None

    async def unlock(self, key: str) -> None:
        """Start a locked manager with its unlock key (``SWMKEY-1-...``)."""
        info = self._status.require_member()
        await self._waits.for_manager()
        manager = self.manager
        if manager is not None and manager.is_starting:
            raise UnavailableError("the manager is still starting: try again in a moment")
        if manager is None or not manager.locked:
            raise PreconditionError(NOT_LOCKED)
        unlock_key = parse_unlock_key(key)
        manager.unlock(format_unlock_key(unlock_key))
        try:
            with self._status.membership.unlocking():
                await manager.ready(MANAGER_TIMEOUT)
        except HostError as error:
            if manager.locked:
                raise PreconditionError(WRONG_UNLOCK_KEY) from error
            raise
        self._status.membership.retry_unlocked(unlock_key)
        self._waits.expect_session()
        log.info("member.unlocked", node=info.node_id)
        await self._waits.until_active(UNLOCK_TIMEOUT)

    async def install(self, credentials: Credentials) -> None:
        """Save a renewed certificate, and start or stop the manager if the role has changed.

        If a crash interrupts a change of role after the certificate is saved, the next start
        completes it.
        """
        info = self._status.info
        manager = is_manager(credentials)
        if info is None or manager is info.manager:
            if not manager:  # On a manager, the manager process saves them.
                await self._state_dir.save_credentials(credentials)
            return
        async with self._changing:
            info = dataclasses.replace(info, manager=manager)
            if manager:
                await self._configure_join(info.addresses)
            else:
                await self.stop_manager()  # it owns the certificate files while it runs
            await self._state_dir.save_credentials(credentials)
            await self._state_dir.save(info)
            self._status.set_info(info)
            if manager:
                self.start_manager()
            else:
                await self._state_dir.wipe_manager()
            log.info("member.role.changed", manager=manager)

    async def log_kind(self) -> str:
        """Return the manager's storage backend, ``raft`` or ``etcd``. Empty on a worker."""
        if self._status.info is None or not self._status.info.manager:
            return ""
        return "etcd" if await self._state_dir.has_log_in_etcd() else "raft"

    def other_managers(self) -> list[str]:
        managers = self._state_dir.managers
        if self._status.info is not None:
            managers = self._status.info.others(managers)
        return [peer.addr for peer in managers]

    async def _keep_managing(self, manager: ManagerProcess) -> None:
        """Run the manager process, and have it rejoin with a new log after a removal.

        It rejoins only if the node is promoted again before its demotion is complete.
        """
        while True:
            await manager.run()
            while True:
                await asyncio.sleep(REJOIN_PAUSE)
                async with self._changing:
                    info, running = self._status.info, self._status.running
                    if info and running and running.should_manage:
                        credentials = running.credentials
                        # In this order, a crash in between only repeats the attempt.
                        await self._configure_join(info.addresses)
                        await self._state_dir.wipe_log()
                        # As after any promotion, the key is unlocked until the manager has joined.
                        await self._state_dir.save_credentials(credentials)
                        break
            log.info("manager.rejoining")

    async def _configure_manager(self) -> None:
        """Write this node's addresses and the other managers into ``manager.json``."""
        config = await self._state_dir.load_manager_config()
        if self._status.info is not None:
            current = current_config(config, self._status.info.addresses, self.other_managers())
            try:
                if current != config:
                    await self._state_dir.save_manager_config(current)
            except HostError as error:
                # A full disk must not keep the manager from starting, unless its addresses are
                # wrong.
                if current_config(config, self._status.info.addresses, ()) != config:
                    raise
                log.warning("manager.config.unsaved", reason=str(error))

    async def _configure_join(self, addresses: Addresses) -> None:
        managers = [peer.addr for peer in self._state_dir.managers]
        await self._state_dir.save_manager_config(join_config(addresses, managers))
