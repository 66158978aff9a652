"""Builds the node description that this node sends to the managers."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from agent.engines.host import HostEngine
from swarm.contract import (
    AGENT_VERSION_LABEL,
    ENGINE_LOST_LABEL,
    ENGINE_PROBLEM_LABEL,
    EXHAUSTED_KEY_LABEL,
    PROCESS_KIND,
    RUNTIME_PLUGIN,
)
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.identity.certs import Credentials, certificates_untrusted, tls_info
from swarm.images.reference import IMAGES_LABEL, architecture_of
from swarm.linux import capacity
from swarm.model import (
    EngineDescription,
    NodeDescription,
    NodeTLSInfo,
    Platform,
    PluginDescription,
    Resources,
)
from swarm.release import version
from swarm.settings.devices import DEVICES, PRIVILEGED
from swarm.settings.routes import ROUTES_LABEL

PLUGINS: Final = (
    # SwarmKit's scheduler places tasks with overlay networks only on nodes that report this plugin.
    PluginDescription(type="Network", name="overlay"),
    PluginDescription(type=RUNTIME_PLUGIN, name=PROCESS_KIND),
)
IMAGES: Final = PluginDescription(type=RUNTIME_PLUGIN, name="container")


class VerifiedCertificate:
    """Caches the result of :func:`tls_info`, because it is needed after every heartbeat."""

    def __init__(self) -> None:
        self._last: tuple[Credentials, datetime, datetime, NodeTLSInfo] | None = None

    def info(self, credentials: Credentials, now: datetime) -> NodeTLSInfo:
        """Return the TLS information for ``credentials``, from the cache if possible.

        The chain is verified again when the credentials change, or when any certificate's validity
        period begins or ends.
        """
        if self._last is not None:
            known, since, until, info = self._last
            if known == credentials and since <= now < until:
                return info
        info = tls_info(credentials, now)
        dates: list[datetime] = []
        for pem in (credentials.root_pem, credentials.cert_pem or b""):
            for cert in certificates_untrusted(pem):
                dates += (cert.not_valid_before_utc, cert.not_valid_after_utc)
        next_change = min(date for date in dates if date >= now)
        self._last = credentials, now, next_change, info
        return info


_certificate: Final = VerifiedCertificate()


def describe(
    hostname: str,
    credentials: Credentials,
    *,
    host_engine: HostEngine,
    facts: NodeDescription,
    routes: str,
    offer: Mapping[str, str],
    exhausted_key: int | None = None,
    is_engine_lost: bool = False,
) -> NodeDescription:
    """Return the description of this node for the managers.

    The result is stable. For example, a renewed certificate changes it only if the issuer is new.

    Args:
        hostname: this node's hostname.
        credentials: this node's certificate and trusted roots.
        host_engine: this node's container engine.
        facts: the information that the engine has reported (:mod:`agent.member.engine`).
        routes: the subnets that the host can reach (:mod:`swarm.settings.routes`).
        offer: the labels for the node's devices and privileges. The engine's own labels cannot
            override them.
        exhausted_key: the Lamport time of an exhausted IPsec key, which the managers should rotate
            early.
        is_engine_lost: the engine has been down for so long that its tasks should move.

    Raises:
        CertificateError: the certificate was not issued under the trusted roots.
    """
    # Without an engine, the agent itself is what runs containers.
    engine = facts.engine or EngineDescription(engine_version=version())
    plugins = list(PLUGINS)
    if host_engine.can_run:
        plugins.append(IMAGES)
    plugins.extend(engine.plugins)

    labels = dict(engine.labels)
    labels.pop(DEVICES, None)
    labels.pop(PRIVILEGED, None)
    labels.update(offer)
    problem = host_engine.state.value.problem
    if problem:
        labels[ENGINE_PROBLEM_LABEL] = problem
    if problem and is_engine_lost:
        labels[ENGINE_LOST_LABEL] = "true"
    if exhausted_key is not None:
        labels[EXHAUSTED_KEY_LABEL] = str(exhausted_key)
    labels[ROUTES_LABEL] = routes
    labels[IMAGES_LABEL] = architecture_of(platform.machine())
    labels[FEATURES_LABEL] = SUPPORTED
    labels[AGENT_VERSION_LABEL] = version()

    reported = facts.resources or Resources()
    return NodeDescription(
        hostname=hostname,
        platform=Platform(architecture=platform.machine(), os=platform.system().lower()),
        resources=Resources(
            nano_cpus=reported.nano_cpus or capacity.cores() * 1_000_000_000,
            memory_bytes=reported.memory_bytes or capacity.memory_bytes(),
            generic=reported.generic,
        ),
        engine=EngineDescription(
            engine_version=engine.engine_version,
            labels=labels,
            plugins=tuple(dict.fromkeys(plugins)),
        ),
        tls_info=_certificate.info(credentials, datetime.now(UTC)),
    )
