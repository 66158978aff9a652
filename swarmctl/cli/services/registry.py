"""Registry credentials, as ``docker login`` stores them, and lookups of images.

Source: docker/cli ``cli/config``, docker-credential-helpers.
"""

from __future__ import annotations

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from swarm.errors import HostError
from swarm.util.text import decode
from swarmctl.cli.api import Api

DOCKER_HUB: Final = "https://index.docker.io/v1/"
HELPER_SECONDS: Final = 30

_HUB_HOSTS: Final = frozenset({"docker.io", "index.docker.io", "registry-1.docker.io"})


def look_up(api: Api, image: str, auth: str) -> dict[str, Any]:
    """Return an image's descriptor and platforms, for which the engine asks its registry."""
    target = f"/distribution/{quote(image, '/:@')}/json"
    found: dict[str, Any] = api.call("GET", target, headers={"X-Registry-Auth": auth})
    return found


def registry_auth(image: str) -> str:
    """Return the ``X-Registry-Auth`` value for an image, or "" if there are no credentials.

    Raises:
        HostError: the file or the helper program cannot be read.
        InvalidArgumentError: the file is not UTF-8.
    """
    file = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    registry = registry_of(image)
    if not file.exists():
        return ""
    try:
        config: dict[str, Any] = json.loads(decode(file.read_bytes(), str(file)).strip() or "{}")
        login = _login(config, registry)
    except (
        OSError,
        ValueError,
        AttributeError,
        KeyError,
        TypeError,
        subprocess.SubprocessError,
    ) as error:
        raise HostError(
            f"cannot read the credentials for {registry} with {file}:"
            f" {error}. Run 'docker login' again"
        ) from error
    if not login:
        return ""
    text = json.dumps({**login, "serveraddress": registry})
    return base64.urlsafe_b64encode(text.encode()).decode()


def registry_of(image: str) -> str:
    """Return the registry of an image, as ``docker login`` names it."""
    first, slash, _ = image.partition("/")
    if slash and ("." in first or ":" in first or first == "localhost"):
        return _normalized(first)
    return DOCKER_HUB


def _normalized(key: str) -> str:
    """Return the registry for a key of ``config.json``, which may be a URL."""
    host = key.strip().lower().rpartition("://")[2].partition("/")[0]
    return DOCKER_HUB if host in _HUB_HOSTS else host


def _keys(entries: dict[str, Any] | None, registry: str) -> list[str]:
    """Return the ``config.json`` keys that refer to a registry, with any exact match first."""
    keys = [key for key in entries or {} if _normalized(key) == registry]
    return sorted(keys, key=lambda key: key != registry)


def _login(config: dict[str, Any], registry: str) -> dict[str, str]:
    helpers = config.get("credHelpers") or {}
    auths = config.get("auths") or {}
    helper = next((helpers[key] for key in _keys(helpers, registry)), config.get("credsStore"))
    keys = _keys(auths, registry)
    if helper:
        logins = (_from_helper(helper, key) for key in dict.fromkeys([registry, *keys]))
    else:
        logins = (_from_entry(auths[key]) for key in keys)
    return next(filter(None, logins), {})


def _from_entry(entry: dict[str, str]) -> dict[str, str]:
    if token := entry.get("identitytoken"):
        return {"identitytoken": token}
    user, _, password = base64.b64decode(entry.get("auth", "")).decode().partition(":")
    if not user:
        user = entry.get("username", "")
        password = entry.get("password", "")
    return {"username": user, "password": password} if user else {}


def _from_helper(helper: str, registry: str) -> dict[str, str]:
    result = subprocess.run(
        [f"docker-credential-{helper}", "get"],
        input=registry,
        capture_output=True,
        text=True,
        timeout=HELPER_SECONDS,
        check=False,
    )
    if result.returncode != 0:  # the helper has no credentials for this registry
        return {}
    login = json.loads(result.stdout)
    if login["Username"] == "<token>":
        return {"identitytoken": login["Secret"]}
    return {"username": login["Username"], "password": login["Secret"]}
