"""Logins for image registries, as ``docker login`` keeps them.

Source: docker/cli ``cli/config``, docker-credential-helpers.
"""

from __future__ import annotations

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any, Final

from swarm.errors import HostError

DOCKER_HUB: Final = "https://index.docker.io/v1/"
HELPER_SECONDS: Final = 30


def registry_auth(image: str) -> str:
    """Return the login for an image's registry as the Engine API takes it; empty if there is none.

    Raises:
        HostError: the file or the helper program cannot be read.
    """
    directory = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker")
    registry = registry_of(image)
    if not (directory / "config.json").exists():
        return ""
    try:
        config: dict[str, Any] = json.loads((directory / "config.json").read_bytes())
        helper = config.get("credHelpers", {}).get(registry) or config.get("credsStore")
        login = _from_helper(helper, registry) if helper else _from_file(config, registry)
    except (OSError, ValueError, AttributeError, subprocess.SubprocessError) as error:
        raise HostError(f"cannot read the login for {registry}: {error}") from error
    if not login:
        return ""
    text = json.dumps({**login, "serveraddress": registry})
    return base64.urlsafe_b64encode(text.encode()).decode()


def registry_of(image: str) -> str:
    """Return the registry of an image, as ``docker login`` names it."""
    first, slash, _ = image.partition("/")
    if slash and ("." in first or ":" in first or first == "localhost") and first != "docker.io":
        return first
    return DOCKER_HUB


def _from_file(config: dict[str, Any], registry: str) -> dict[str, str]:
    entry = config.get("auths", {}).get(registry, {})
    if token := entry.get("identitytoken"):
        return {"identitytoken": token}
    user, _, password = base64.b64decode(entry.get("auth", "")).decode().partition(":")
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
    if result.returncode != 0:  # it has no login for this registry
        return {}
    found = json.loads(result.stdout)
    if found["Username"] == "<token>":
        return {"identitytoken": found["Secret"]}
    return {"username": found["Username"], "password": found["Secret"]}
