"""The programs behind ``shell.sh``, because curl, jq and openssl may be missing."""

from __future__ import annotations

import json
import os
import socket
import sys


def api(method, path, body=""):
    data = body.encode()
    version = os.environ.get("API", "1.51")
    head = f"{method} /v{version}{path} HTTP/1.0\r\nContent-Type: application/json\r\n"
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
        client.sendall(f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data)
        response = b"".join(iter(lambda: client.recv(65536), b"")).decode()
    status, content = int(response.split()[1]), response.partition("\r\n\r\n")[2]
    if status >= 400:
        sys.exit(f"{status} {json.loads(content)['message']}")
    sys.stdout.write(content)


def authority():
    """Write a new root certificate and its key."""
    from datetime import UTC, datetime
    from pathlib import Path

    from swarm.identity.authority import new_root

    root = new_root(now=datetime.now(UTC))
    Path("ca.pem").write_bytes(root.cert_pem)
    Path("key.pem").write_bytes(root.key_pem)


def pick(*paths):
    data = json.load(sys.stdin)
    if paths[:1] == ("--below",):
        data, paths = data[paths[1]], paths[2:]
    for path in paths or [""]:
        value = data
        for key in filter(None, path.split(".")):
            value = value[int(key)] if isinstance(value, list) else (value or {}).get(key)
        _show(path.rpartition(".")[2], _without_empty(value))


def _show(name, value):
    """Print a value on one line, or its parts on several if that would be long."""
    text = json.dumps(value, sort_keys=True)
    if len(text) > 120 and isinstance(value, dict | list):
        for key, part in sorted(value.items()) if isinstance(value, dict) else enumerate(value):
            _show(f"{name}.{key}".lstrip("."), part)
    else:
        sys.stdout.write(f"{name}: {text}\n" if name else f"{text}\n")


def _without_empty(value):
    if isinstance(value, list):
        return [_without_empty(part) for part in value] or None
    if isinstance(value, dict):
        parts = {key: _without_empty(part) for key, part in value.items()}
        return {key: part for key, part in parts.items() if part is not None} or None
    return value


if __name__ == "__main__":
    {"api": api, "authority": authority, "pick": pick}[sys.argv[1]](*sys.argv[2:])
