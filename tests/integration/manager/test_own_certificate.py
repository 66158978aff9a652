"""The manager's own certificate is replaced when unusable, and renewed in time."""

from __future__ import annotations

import asyncio
import ssl
import time
from typing import Any

from manager.clock import Clock
from swarm.identity.certs import certificates_untrusted
from swarm.identity.keystore import KeyStore


def serial(swarm: Any) -> int:
    credentials = KeyStore(swarm.state_dir / "certificates").load()
    assert credentials is not None
    assert credentials.cert_pem is not None
    return certificates_untrusted(credentials.cert_pem)[0].serial_number


async def test_a_restart_keeps_the_certificate(swarm: Any) -> None:
    before = serial(swarm)
    await swarm.stop()
    await swarm.start()
    assert serial(swarm) == before


async def test_a_lost_certificate_is_replaced(swarm: Any) -> None:
    before = serial(swarm)
    await swarm.stop()
    KeyStore(swarm.state_dir / "certificates").clear()
    await swarm.start()
    assert serial(swarm) != before
    assert await swarm.worker()


async def test_an_expired_certificate_is_replaced(swarm: Any) -> None:
    """The manager was down for a year."""
    before = serial(swarm)
    await swarm.stop()
    later = 365 * 86400 * 10**9
    swarm.clock = Clock(wall=lambda: time.time_ns() + later)
    await swarm.start()
    assert serial(swarm) != before


async def test_an_old_certificate_is_renewed_while_serving(swarm: Any) -> None:
    """After at most 80 % of its lifetime; new connections use the new one."""
    before = serial(swarm)
    await swarm.stop()
    later = 80 * 86400 * 10**9
    swarm.clock = Clock(wall=lambda: time.time_ns() + later)
    await swarm.start()
    async with asyncio.timeout(10):
        while await served_serial(swarm) == before:  # noqa: ASYNC110  # the port tells nobody
            await asyncio.sleep(0.05)
    node_id = next(iter(swarm.manager.managers()))
    stored = swarm.view.nodes.require(node_id).certificate
    assert certificates_untrusted(stored.certificate)[0].serial_number == serial(swarm)


async def served_serial(swarm: Any) -> int:
    """Return the serial number of the certificate on the TLS port."""
    address = ("127.0.0.1", swarm.port)
    pem = await asyncio.to_thread(ssl.get_server_certificate, address)
    return certificates_untrusted(pem.encode())[0].serial_number
