"""Sends requests to Docker's API, which costs far less CPU time than the ``docker`` command."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
from typing import Any

REQUEST_TIMEOUT = 180


class RefusedError(ConnectionError):
    """A request or a command has failed. ``status`` is its HTTP status or exit status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def request(path: str, method: str, route: str, body: object = None) -> Any:
    """Send a request to the socket at ``path``, and return the decoded response."""
    with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(REQUEST_TIMEOUT)
        connection.sock.connect(path)
        content = None if body is None else json.dumps(body)
        connection.request(method, f"/v1.48/{route}", content, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode().strip()
    if response.status >= 400:
        raise RefusedError(response.status, f"{method} /{route}: {text}")
    return json.loads(text) if text else None


def get(path: str, route: str) -> Any:
    return request(path, "GET", route)
