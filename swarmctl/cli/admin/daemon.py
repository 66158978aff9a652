"""The ``swarm daemon`` command, which execs the agent, and ``swarm docker-socket``."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from swarm.contract import (
    DAEMON_CONFIG,
    DOCKER_SOCKET,
    RUN_DIR,
    SOCKET_GROUP,
    STATE_DIR,
    SWARM_CONFIG,
)
from swarm.errors import HostError, SwarmError
from swarm.process.log import LEVELS
from swarm.util.files import public_directory, replace_file
from swarmctl.cli.api import NODE_INFO, Api
from swarmctl.cli.parsing.options import flag, option, repeatable
from swarmctl.docker_snap import snap_problem

_AGENT: Final = (sys.executable, "-P", "-m", "agent")
_SHARED: Final = click.Path(exists=True, file_okay=False, resolve_path=True)
_REPLACE: Final = "replace-docker-socket"
_UNIT: Final = "swarm.service"


@click.command()
@option("--config", f"Configuration file (default: {DAEMON_CONFIG})", metavar="FILE")
@flag("--validate", "Check the configuration and exit")
@option("--state-dir", "Directory for persistent state", default=STATE_DIR)
@option("--run-dir", "Directory for sockets and other volatile state", default=RUN_DIR)
@option("--socket-group", "Group that may use the daemon's socket", default=SOCKET_GROUP)
@option("--metrics-addr", "Address to serve Prometheus metrics on", metavar="IP:PORT")
@option(
    "--api-addr",
    "Address to serve the Docker API on, for clients with a certificate",
    metavar="IP:PORT",
)
@repeatable("--api-name", "Additional name or address for that API's certificate", "NAME")
@option("--api-tlscacert", "Your own CA, whose clients get full access to that API", metavar="FILE")
@option("--api-tlscert", "Your own server certificate for that API", metavar="FILE")
@option("--api-tlskey", "Private key of that certificate", metavar="FILE")
@option("--hostname", "Name of this node (default: the host's name)")
@repeatable("--share", "Directory that containers can read, besides /usr and /opt", type=_SHARED)
@option(
    "--engine", "Socket of the container engine (default: Docker's or Podman's)", metavar="PATH"
)
@flag(f"--{_REPLACE}/--no-{_REPLACE}", "Serve the swarm's API on the engine's socket path")
@option(
    "--outbound-pool",
    "IPv4 addresses for containers' outbound interfaces (default: automatic)",
    metavar="CIDR",
)
@option("--outbound-pool6", "IPv6 addresses for containers' outbound interfaces", metavar="CIDR")
@flag("--fast-path/--no-fast-path", "Carry established connections on the fast path", default=True)
@flag("--esp-in-udp/--no-esp-in-udp", "Send encrypted traffic on the data path port", default=True)
@flag("--service-exec/--no-service-exec", "Accept 'swarm service exec' for its tasks", default=True)
@repeatable("--allow-devices", "Device, directory or pattern below /dev that tasks may use", "PATH")
@flag("--allow-privileged/--no-allow-privileged", "Run privileged tasks")
@option("--stop-lease", "How long tasks stay after a stop", metavar="DURATION", default="45s")
@option("--log-level", "Log level", type=click.Choice(LEVELS, case_sensitive=False), default="info")
@click.pass_context
def daemon(ctx: click.Context, /, **flags: Any) -> None:
    """Run the node on this host until SIGTERM.

    The packages run it as swarm.service. Every option is also a key in the configuration file;
    flags take precedence. Containers and their network traffic continue while the daemon is
    restarted.
    """
    arguments = []
    for name, value in flags.items():
        if ctx.get_parameter_source(name) is ParameterSource.DEFAULT:
            continue
        key = name.replace("_", "-")
        if isinstance(value, bool):
            if value:
                arguments.append(f"--{key}")
            else:
                arguments.append(f"--no-{key}")
        elif isinstance(value, tuple):
            arguments += [f"--{key}={item}" for item in value]
        # An empty address overrides the one in the configuration file.
        elif value or key.endswith("-addr"):
            arguments += [f"--{key}", value]
    os.execv(sys.executable, [*_AGENT, *arguments])  # noqa: S606


@click.command("docker-socket")
@click.argument("state", type=click.Choice(["on", "off"]))
@option("--config", "The daemon's configuration file", default=DAEMON_CONFIG, envvar=SWARM_CONFIG)
def docker_socket(state: str, config: str) -> None:
    """Serve the swarm on /var/run/docker.sock, or stop doing so.

    With 'on', plain 'docker' and containers that mount that socket see the swarm. Docker is not
    restarted. The command sets replace-docker-socket in the daemon's configuration file and
    restarts the daemon.
    """
    path = Path(config)
    is_on = state == "on"
    if is_on and (snap := snap_problem()):
        raise HostError(f"nothing was changed, because {snap}")
    before = _set_switch(path.resolve(), _REPLACE, value=is_on)
    click.echo(f"Set {_REPLACE} = {json.dumps(is_on)} in {path}.")
    if path != Path(DAEMON_CONFIG) or not _systemctl("is-enabled", "is-active"):
        click.echo("Restart the daemon to apply it.")
    elif _is_in_effect(before, is_on=is_on) and _systemctl("is-active"):
        click.echo("It was already in effect, so the daemon was not restarted.")
    elif _systemctl("restart"):
        click.echo("Restarted the daemon. Restart containers that have the socket mounted, too.")
        with contextlib.suppress(SwarmError):
            node = Api(click.get_current_context().obj).get(NODE_INFO)["Swarm"]
            if node["LocalNodeState"] == "locked":
                click.echo("The restart has locked this manager. Next, run: swarm unlock")
    else:
        raise HostError(f"the daemon did not start: see 'journalctl -u {_UNIT}'")


def _is_in_effect(settings: dict[str, Any], *, is_on: bool) -> bool:
    """Return whether both the settings and the engine's socket path are already as requested."""
    usual = Path(settings.get("engine") or "/run/docker.sock")
    ours = Path(settings.get("run-dir") or RUN_DIR, DOCKER_SOCKET)
    is_redirected = usual.resolve() == ours.resolve()
    return bool(settings.get(_REPLACE)) == is_redirected == is_on


def _systemctl(*verbs: str) -> bool:
    """Return whether any of the ``systemctl`` commands succeeds for the daemon's unit."""
    if not Path("/run/systemd/system").is_dir():
        return False
    for verb in verbs:
        result = subprocess.run(["systemctl", verb, _UNIT], capture_output=True, check=False)
        if result.returncode == 0:
            return True
    return False


def _set_switch(path: Path, key: str, *, value: bool) -> dict[str, Any]:
    """Set a Boolean key in the configuration file, preserving the rest. Return the old settings."""
    try:
        public_directory(path.parent)
        is_new = not path.exists()
        path.touch(mode=0o644)
        data = path.read_bytes()
        mode = 0o644 if is_new else path.stat().st_mode & 0o777
    except OSError as error:
        hint = ": use sudo" if isinstance(error, PermissionError) else ""
        raise HostError(f"cannot change {path} ({error.strerror}){hint}") from error
    # Validate first, because the daemon cannot restart with an invalid file.
    command = [*_AGENT, "--validate", "--config", str(path)]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    if checked.returncode:
        raise HostError(checked.stderr.strip().removeprefix("swarm daemon: "))
    text = re.sub(r"\r\n?", "\n", data.decode("utf-8-sig"))
    before = tomllib.loads(text)
    pattern = rf"""(?m)^(\s*["']?{key}["']?\s*=\s*)(true|false)"""
    text, replacements = re.subn(pattern, rf"\g<1>{json.dumps(value)}", text)
    if not replacements:
        text = f"{text.rstrip()}\n{key} = {json.dumps(value)}\n".lstrip("\n")
    replace_file(path, text.encode(), durable=True, mode=mode)
    return before
