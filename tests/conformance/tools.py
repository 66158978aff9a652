"""The programs behind ``shell.sh``, because curl, jq and openssl may be missing."""

from __future__ import annotations

import json
import os
import socket
import sys

ATTEMPTS = 20
"""How often an update is sent, because managers write to the same objects."""

_VOLATILE = {"Version", "UpdatedAt", "PreviousSpec", "JobStatus", "Description"}
"""What every update changes, and what a node reports at any time."""


class RefusedError(Exception):
    """The status and message of an error."""


def _call(method, path, body=""):
    data = os.fsencode(body)
    version = os.environ.get("API", "1.51")
    head = f"{method} /v{version}{path} HTTP/1.0\r\nContent-Type: application/json\r\n"
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
        client.sendall(f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data)
        response = b"".join(iter(lambda: client.recv(65536), b"")).decode()
    status, content = int(response.split()[1]), response.partition("\r\n\r\n")[2]
    if status >= 400:
        raise RefusedError(f"{status} {json.loads(content)['message']}")
    return content


def _get(path):
    return json.loads(_call("GET", path))


def _update(path, spec):
    for left in reversed(range(ATTEMPTS)):
        try:
            version = _get(path)["Version"]["Index"]
            _call("POST", f"{path}/update?version={version}", json.dumps(spec))
        except RefusedError as error:
            if not left or "out of sequence" not in str(error):
                raise
        else:
            return


def api(method, path, body=""):
    sys.stdout.write(_call(method, path, body))


def put(path):
    _update(path, json.load(sys.stdin))


def resend(target):
    path = target.partition("?")[0]
    before = _get(path)
    _update(path, _get(target)["Spec"])
    after = _get(path)
    changed = [key for key in {*before, *after} - _VOLATILE if before.get(key) != after.get(key)]
    sys.stdout.write(f"changed: {' '.join(sorted(changed)) or 'nothing'}\n")


def vary(form, *paths):
    json.dump(_varied(json.load(sys.stdin), form, paths), sys.stdout)


def _varied(spec, form, paths):
    """Return a copy of a spec with its numbers at ``paths`` as given, zero or absent."""
    spec = json.loads(json.dumps(spec))
    for path in paths:
        outer, _, key = path.rpartition(".")
        part = _at(spec, outer)
        if key not in (part or ()):
            sys.exit(f"not run: give {path} a value in the spec")
        if form == "zero":
            part[key] = 0
        elif form == "absent":
            del part[key]
    return spec


def sweep(kind, *paths):
    spec, send = json.load(sys.stdin), {"service": _through_service, "swarm": _through_swarm}[kind]
    for path in paths:
        results = []
        for form in ("given", "zero", "absent"):
            try:
                views = send(_varied(spec, form, [path]))
                values = dict.fromkeys(json.dumps(_at(view["Spec"], path)) for view in views)
                results.append(f"{form} {' or '.join(values)}")
            except RefusedError as error:
                results.append(f"{form} refused with {str(error).split()[0]}")
        sys.stdout.write(f"{path}: {', '.join(results)}\n")


def _through_service(spec):
    """Return a new service without and with its defaults."""
    path = "/services/" + json.loads(_call("POST", "/services/create", json.dumps(spec)))["ID"]
    views = _get(path), _get(f"{path}?insertDefaults=true")
    _call("DELETE", path)
    return views


def _through_swarm(spec):
    _update("/swarm", spec)
    return [_get("/swarm")]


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
        _show(path.rpartition(".")[2], _without_empty(_at(data, path)))


def _at(value, path):
    for key in filter(None, path.split(".")):
        value = value[int(key)] if isinstance(value, list) else (value or {}).get(key)
    return value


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
    programs = {each.__name__: each for each in (api, authority, pick, put, resend, sweep, vary)}
    try:
        programs[sys.argv[1]](*sys.argv[2:])
    except RefusedError as refused:
        sys.exit(str(refused))
