"""Reads the proxies of the docker command's settings, which Compose passes to every container.

Source: docker/cli ``cli/config/configfile``, ``ParseProxyConfig``.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.util.text import decode
from swarmctl.cli.printing.output import print_warning

_VARIABLES: Final = {
    "httpproxy": "HTTP_PROXY",
    "httpsproxy": "HTTPS_PROXY",
    "ftpproxy": "FTP_PROXY",
    "noproxy": "NO_PROXY",
    "allproxy": "ALL_PROXY",
}
_DEFAULT_HOST: Final = "unix:///var/run/docker.sock"


def proxy_variables(*, is_remote: bool = False) -> dict[str, str]:
    """Return the variables for the engine that ``docker compose up`` would use.

    A remote engine gets the default settings, and never those of this machine's own engine.
    """
    path = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    try:
        text = decode(path.read_bytes(), "the file")
        proxies = json.loads(text.strip() or "{}").get("proxies") or {}
        host = "default" if is_remote else os.environ.get("DOCKER_HOST") or _DEFAULT_HOST
        settings = proxies.get(host, proxies.get("default")) or {}
        values = {_VARIABLES.get(key.lower()): value for key, value in settings.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, AttributeError, InvalidArgumentError) as error:
        # Compose also goes on without them.
        print_warning(f"any proxies in {path} are ignored: {error}")
        return {}
    variables = {}
    for name, value in values.items():
        if name and value and isinstance(value, str):
            variables[name] = variables[name.lower()] = value
    return variables
