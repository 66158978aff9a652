"""Loads this manager's certificate, replaces it if unusable, and renews it before it expires."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import datetime
from typing import Final, TypeAlias

import structlog

from manager.ca.certificates import sign_node_certificate, trusted_roots
from manager.clock import Clock, utc
from manager.cluster.changes import ChangeFeed
from manager.store import Store
from swarm.errors import InvariantError, PreconditionError, SwarmError, UnavailableError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import (
    CertificateError,
    Credentials,
    Identity,
    renewal_time,
    verify_chain,
)
from swarm.identity.keystore import KeyStore, LockedError
from swarm.model import Cluster, IssuanceState, Node, NodeRole
from swarm.util.backoff import Backoff
from swarm.util.disk import on_disk

MAX_SLEEP: Final = 3600.0
"""Maximum seconds to sleep before rechecking the wall clock, which may have been adjusted."""

RETRY_SECONDS: Final = 5.0
MAX_RETRY_SECONDS: Final = 3600.0
"""Upper limit of the exponential backoff after failed certificate renewals, in seconds."""

Issue: TypeAlias = Callable[[bytes], Awaitable[bytes]]
"""A function that sends a PEM certificate request to the leader and returns the PEM chain."""

log = structlog.get_logger(__name__)


class OwnCertificate:
    """Keeps this manager's certificate valid, both in its key store and in its node object.

    ``unlock_key`` returns the key that encrypts the private key, or None. ``issue`` requests a
    certificate from the leader, which may be this manager.
    """

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        keystore: KeyStore,
        identity: Identity,
        rng: random.Random,
        unlock_key: Callable[[], bytes | None],
        issue: Issue,
    ) -> None:
        self._store = store
        self._clock = clock
        self._keystore = keystore
        self._identity = identity
        self._rng = rng
        self._unlock_key = unlock_key
        self._issue = issue
        self._self_issued = False

    async def load(self) -> Credentials:
        """Return the stored credentials, or new ones if those are unusable.

        A manager whose certificate expired while it was down cannot reach the leader. But like
        every manager it has the CA's key, so it signs a certificate itself; :meth:`run` then has
        the leader issue and record another.
        """
        cluster = next(iter(self._store.view.clusters.all()), None)
        try:
            stored = await on_disk(self._keystore.load, self._unlock_key())
        except LockedError:
            if cluster is None:
                raise
            # The manager crashed between encrypting the Raft state and encrypting the key.
            stored = None
        if cluster is None:  # This manager has just joined and has not received the state yet.
            if stored is None or stored.cert_pem is None:
                raise PreconditionError(
                    f"this manager's certificate is missing from {self._keystore.directory}: "
                    "run 'swarm leave --force' and join the swarm again"
                )
            return stored
        if stored is not None and self._is_valid(stored, cluster):
            return await self._with_current_root(stored, cluster)
        self._self_issued = True
        key, csr = await asyncio.to_thread(new_key_and_csr)
        now = self._clock.wall()
        certificate = sign_node_certificate(
            cluster, self._identity.node_id, NodeRole.MANAGER, csr, now
        )
        log.info("certificate.self_issued", node=self._identity.node_id)
        return await self._save(cluster, key, certificate.certificate)

    async def run(self, credentials: Credentials, on_change: Callable[[Credentials], None]) -> None:
        """Keep the certificate valid until cancelled.

        It is renewed after 50 to 80 % of its lifetime, when the leader asks, and in root rotations.
        New credentials are passed to ``on_change``.
        """
        changes = ChangeFeed(self._store, Cluster, Node)
        backoff = Backoff(RETRY_SECONDS, MAX_RETRY_SECONDS)
        applied = credentials
        while True:
            assert credentials.cert_pem is not None  # noqa: S101  # load() and renew() return one
            renew_at = renewal_time(credentials.cert_pem, self._rng)
            try:
                while not self._must_renew(renew_at):
                    for cluster in self._store.view.clusters.all():
                        changed = credentials.root_pem != cluster.root_ca.ca_cert
                        if changed and self._is_valid(credentials, cluster):
                            credentials = await self._with_current_root(credentials, cluster)
                    trusting = self.with_trusted_roots(credentials)
                    if trusting != applied:
                        applied = trusting
                        on_change(applied)
                    left = (renew_at - utc(self._clock.wall())).total_seconds()
                    await changes.next(min(max(left, 0), MAX_SLEEP))
                credentials = await self._renew()
                applied = self.with_trusted_roots(credentials)
                on_change(applied)
                backoff.reset()
            except InvariantError:
                raise
            except SwarmError as error:
                log.warning("certificate.renewal_failed", detail=str(error), retry=backoff.pause)
                await asyncio.sleep(backoff.failed())

    def with_trusted_roots(self, credentials: Credentials) -> Credentials:
        """Return a copy of ``credentials`` with all currently trusted root certificates."""
        for cluster in self._store.view.clusters.all():
            return replace(credentials, root_pem=trusted_roots(cluster))
        return credentials

    def _must_renew(self, renew_at: datetime) -> bool:
        node = self._store.view.nodes.get(self._identity.node_id)
        requested = node is not None and node.certificate.status.state is IssuanceState.ROTATE
        return self._self_issued or requested or renew_at <= utc(self._clock.wall())

    async def _renew(self) -> Credentials:
        key, csr = await asyncio.to_thread(new_key_and_csr)
        chain = await self._issue(csr)
        cluster = self._store.view.clusters.only()
        # The leader may have finished a root rotation that this manager has not applied yet.
        now = utc(self._clock.wall())
        if verify_chain(chain, trusted_roots(cluster), now) != self._identity:
            raise UnavailableError("the leader issued a certificate for another role")
        self._self_issued = False
        log.info("certificate.renewed", node=self._identity.node_id)
        return await self._save(cluster, key, chain)

    def _is_valid(self, credentials: Credentials, cluster: Cluster) -> bool:
        if credentials.cert_pem is None:
            return False
        try:
            now = utc(self._clock.wall())
            identity = verify_chain(credentials.cert_pem, cluster.root_ca.ca_cert, now)
        except CertificateError:
            return False
        return identity == self._identity

    async def _with_current_root(self, credentials: Credentials, cluster: Cluster) -> Credentials:
        """Return credentials with the cluster's current root, saving them if it has changed."""
        if credentials.root_pem == cluster.root_ca.ca_cert:
            return credentials
        log.info("certificate.root_changed", node=self._identity.node_id)
        return await self._save(cluster, credentials.key_pem, credentials.cert_pem)

    async def _save(self, cluster: Cluster, key: bytes | None, chain: bytes | None) -> Credentials:
        credentials = Credentials(root_pem=cluster.root_ca.ca_cert, cert_pem=chain, key_pem=key)
        await on_disk(self._keystore.save, credentials, self._unlock_key())
        return credentials
