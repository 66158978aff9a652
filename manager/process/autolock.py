"""Autolock: encrypts this manager's files with the cluster's unlock key."""

from __future__ import annotations

import asyncio
from typing import Final

from manager.cluster.changes import ChangeFeed
from manager.cluster.cluster import unlock_key
from manager.replication import DroppedError, Log, QuorumLostError
from manager.store import Store
from swarm.identity.keystore import KeyStore, LockedError
from swarm.model import Cluster
from swarm.util.disk import on_disk

RETRY_SECONDS: Final = 0.5


class Autolock:
    """Keeps the log's keys and the manager's private key encrypted with the unlock key."""

    def __init__(
        self,
        store: Store,
        replication: Log,
        keystore: KeyStore,
        *,
        key: bytes | None,
    ) -> None:
        self.key = key
        """The current unlock key; None while autolock is disabled."""
        self._store = store
        self._replication = replication
        self._keystore = keystore
        self._applying = asyncio.Lock()

    async def run(self) -> None:
        """Apply every change of the unlock key until cancelled."""
        changes = ChangeFeed(self._store, Cluster)
        while True:
            await changes.next()
            while not await self.try_apply():  # noqa: ASYNC110  # each attempt contacts the leader
                await asyncio.sleep(RETRY_SECONDS)

    async def try_apply(self) -> bool:
        """Apply the cluster's unlock key, and return False if no leader can confirm it."""
        try:
            await self.apply()
        except (QuorumLostError, DroppedError):
            return False
        return True

    async def apply(self) -> None:
        """Encrypt, decrypt or re-encrypt the manager's keys to match the cluster's unlock key."""
        async with self._applying:
            clusters = self._store.view.clusters.all()
            if any(unlock_key(cluster) != self.key for cluster in clusters):
                # A new manager replays the log, and must not apply an outdated unlock key.
                await self._replication.read_barrier()
            for cluster in self._store.view.clusters.all():
                key = unlock_key(cluster)
                await self._replication.lock(self.key, key)
                await on_disk(self._lock_private_key, key)
                self.key = key

    def _lock_private_key(self, key: bytes | None) -> None:
        credentials = self._keystore.load(self.key)
        if credentials is not None and self._private_key_lock() != key:
            self._keystore.save(credentials, key)

    def _private_key_lock(self) -> bytes | None:
        """Return the unlock key that encrypts the private key, or None if it is unencrypted."""
        try:
            self._keystore.load(None)
        except LockedError:
            return self.key
        return None
