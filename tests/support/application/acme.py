"""Debian's ``pebble``, the test server of Let's Encrypt, which really validates challenges."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.waiting import eventually

_DNS = "127.0.0.1:8053"
_ACME_PORT, _MANAGEMENT_PORT = 14000, 15000


@dataclass(frozen=True)
class Authority:
    """A running certificate authority.

    Attributes:
        url: the ACME directory.
        server_certificate: what an ACME client must trust to connect to it.
        root_certificate: what a browser must trust to accept the issued certificates.
    """

    url: str
    server_certificate: Path
    root_certificate: Path


@contextmanager
def pebble(netns: Path, address: str, directory: Path, *, target: str) -> Iterator[Authority]:
    """Run an authority on an address of a namespace. It resolves every name to ``target``."""
    certificate, key, root = (directory / f"{name}.pem" for name in ("server", "key", "root"))
    self_sign = [
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=pebble",
        "-addext", f"subjectAltName=IP:{address}", "-keyout", key, "-out", certificate,
    ]  # fmt: skip
    subprocess.run(self_sign, check=True, capture_output=True)
    settings = {
        "listenAddress": f"{address}:{_ACME_PORT}",
        "managementListenAddress": f"{address}:{_MANAGEMENT_PORT}",
        "certificate": str(certificate),
        "privateKey": str(key),
        "httpPort": 80,
        "tlsPort": 443,
    }
    config = directory / "pebble.json"
    config.write_text(json.dumps({"pebble": settings}))
    name_server = [
        "pebble-challtestsrv", f"-dns01={_DNS}", f"-defaultIPv4={target}", "-defaultIPv6=",
        "-http01=", "-https01=", "-tlsalpn01=", "-management=127.0.0.1:8055",
    ]  # fmt: skip
    acme_server = [
        "env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0",  # no random delays and errors
        "pebble", f"-config={config}", f"-dnsserver={_DNS}",
    ]  # fmt: skip
    with ExitStack() as stack:
        for command in (name_server, acme_server):
            argv = ["setpriv", "--pdeathsig=KILL", "nsenter", f"--net={netns}", *command]
            process = stack.enter_context(subprocess.Popen(argv))
            stack.callback(process.kill)
        root_url = f"https://{address}:{_MANAGEMENT_PORT}/roots/0"
        eventually(lambda: curl(netns, "--cacert", certificate, "-o", root, root_url), "")
        yield Authority(f"https://{address}:{_ACME_PORT}/dir", certificate, root)


def curl(netns: Path, *arguments: str | Path) -> str:
    """Run ``curl`` in a namespace, and return its output or its error."""
    command = ["nsenter", f"--net={netns}", "curl", "-fsS", "--noproxy", "*", "--max-time", "60"]
    result = subprocess.run([*command, *arguments], capture_output=True, text=True, check=False)
    return result.stderr or result.stdout
