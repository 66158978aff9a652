"""Tests a create request retried after a leader change, when the object is already removed."""

from __future__ import annotations

from typing import Any

import pytest

from swarm.api.docker.swarmkit import control_pb2
from swarm.contract import REQUEST_ID_KEY

SPECS = {
    "Network": {},
    "Service": {"task": {"container": {"image": "nginx"}}, "replicated": {}},
    "Secret": {"data": b"x"},
    "Config": {"data": b"x"},
}


@pytest.mark.parametrize("kind", SPECS)
async def test_it_succeeds_and_creates_nothing(swarm: Any, kind: str) -> None:
    async def call(method: str, **fields: object) -> Any:
        request = getattr(control_pb2, f"{method}Request")(**fields)
        return await getattr(swarm.control, method)(request, metadata=((REQUEST_ID_KEY, method),))

    noun, spec = kind.lower(), {"annotations": {"name": "web"}, **SPECS[kind]}
    created = getattr(await call(f"Create{kind}", spec=spec), noun)
    await call(f"Remove{kind}", **{f"{noun}_id": created.id})
    assert getattr(await call(f"Create{kind}", spec=spec), noun).id == created.id
    assert not getattr(await call(f"List{kind}s", filters={"names": ["web"]}), f"{noun}s")
