"""Runs the doctor on the daemon's host, and returns its results as JSON, which can cross SSH."""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from swarm.client import connect
from swarmctl.diagnose.bundle import make_bundle
from swarmctl.diagnose.doctor import examine, examine_service


def report(
    host: str | None,
    *,
    service: str | None,
    state_dir: str,
    with_bundle: bool,
    progress: Callable[[str], None] = lambda _: None,
) -> dict[str, Any]:
    """Return the fields of all ``checks``, and a ``bundle`` in base64 if one is wanted."""
    bundle = b""
    with connect(host) as client:
        if service is None:
            checks = list(examine(client, Path(state_dir), progress=progress))
        else:
            checks = list(examine_service(client, service, progress=progress))
        if with_bundle:
            progress("Collecting the state of this host")
            bundle = make_bundle(client, checks, client.path.parent)
    return {"checks": list(map(asdict, checks)), "bundle": base64.b64encode(bundle).decode()}
