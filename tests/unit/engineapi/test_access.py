"""A read-only certificate can change nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmctl.engineapi import access
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.routes import ROUTES
from swarmctl.engineapi.transport.head import parse_head_untrusted

ENGINE_ROUTES = [
    tuple(line.split())
    for line in (Path(__file__).parent / "docker_routes.txt").read_text().splitlines()
    if not line.startswith("#")
]
"""All requests of Docker's API."""

ALLOWED = {
    *("/_ping", "/version", "/info", "/events", "/system/df"),
    *("/nodes", "/services", "/tasks", "/secrets", "/configs", "/networks", "/volumes"),
    *("/nodes/{name}", "/services/{name}", "/tasks/{name}", "/secrets/{name}", "/configs/{name}"),
    *("/networks/{name}", "/volumes/{name}", "/services/{name}/logs", "/tasks/{name}/logs"),
    *("/containers/json", "/containers/{name}/json", "/containers/{name}/logs"),
    *("/containers/{name}/stats", "/images/json", "/images/{name}/json", "/images/{name}/history"),
    *("/services/{name}/rollout", "/logs"),
}


def reading_request(line: str) -> bytes:
    head, _ = parse_head_untrusted(f"{line}\r\nHost: x\r\nContent-Length: 9\r\n\r\n".encode())
    return bytes(access.reading_request(head))


def is_allowed(method: str, path: str) -> bool:
    try:
        reading_request(f"{method} {path} HTTP/1.1")
    except RefusedError:
        return False
    return True


@pytest.mark.parametrize(("method", "pattern"), sorted({*ROUTES, *ENGINE_ROUTES}))  # type: ignore[arg-type]
@pytest.mark.parametrize("version", ["", "/v1.41"])
def test_every_route(method: str, pattern: str, version: str) -> None:
    expected = method in {"GET", "HEAD"} and pattern in ALLOWED
    assert is_allowed(method, version + pattern.replace("{name}", "web")) == expected


@pytest.mark.parametrize(
    "line",
    [
        "GET /containers/x/../../containers/y/archive HTTP/1.1",
        "GET /containers/x%2farchive/json HTTP/1.1",
        "GET //containers/x/json HTTP/1.1",
        "GET /containers/../json HTTP/1.1",
        "GET /images/a/../get HTTP/1.1",
        "GET /info?x=\x0b HTTP/1.1",
        "GET /info?x=\n HTTP/1.1",
        "GET http://engine/containers/x/archive HTTP/1.1",
        "get /info HTTP/1.1",
        "GET /swarm HTTP/1.1",
        "GET /swarm/unlockkey HTTP/1.1",
        "GET /unknown HTTP/1.1",
        "POST /ui/trace HTTP/1.1",
        "GET /ui/../info HTTP/1.1",
    ],
)
def test_tricks(line: str) -> None:
    with pytest.raises(RefusedError):
        reading_request(line)


def test_only_the_checked_words_get_through() -> None:
    assert reading_request("GET /images/reg.io:5000/a/b:1@sha256:0f/json?x=%0a HTTP/1.0") == (
        b"GET /images/reg.io:5000/a/b:1@sha256:0f/json?x=%0a HTTP/1.0\r\nHost: swarm\r\n\r\n"
    )
