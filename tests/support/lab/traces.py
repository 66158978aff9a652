"""Runs ``swarm trace`` on a lab."""

from __future__ import annotations

import json
from typing import Any

from support.lab.cluster import Cluster


def trace(cluster: Cluster, source: str, target: str, *flags: str, host: str = "m1") -> Any:
    """Return the result of a trace as JSON; its exit status must match."""
    result = cluster.attempt(host, "trace", "--format", "json", *flags, source, target)
    assert result.returncode in {0, 1}, result.stderr
    assert not result.stderr.startswith("Error"), result.stderr
    (found,) = json.loads(result.stdout)
    assert found["Works"] is (result.returncode == 0)
    for hop in found["Hops"]:
        assert hop["Status"] not in {"failed", "warning"} or (hop["Fault"] and hop["Fix"]), hop
    return found
