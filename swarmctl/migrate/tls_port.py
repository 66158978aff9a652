"""Works out the commands that move dockerd's TLS port to our daemon. It runs none of them.

dockerd gives a port up only when it restarts. The commands therefore edit its configuration first,
so that the migration's own restart frees the port while the containers keep running.

Source: ``loadDaemonCliConfig`` in moby ``cmd/dockerd/daemon.go``.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from swarm.contract import DAEMON_CONFIG, SWARM_CONFIG
from swarm.docker.tls_files import TlsFiles
from swarm.errors import HostError
from swarm.net.sockets import WILDCARDS, join_address
from swarm.reports.migration import Code
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.findings import Finding, Subject
from swarmctl.migrate.launch import Launch
from swarmctl.migrate.options import Options

REMOTE_ADVICE: Final = (
    "let the swarm's clients connect over SSH; or set api-addr to another port in"
    f" {DAEMON_CONFIG}, restart the daemon, and give each client a certificate from"
    " 'swarm client-cert create --docker full NAME'"
)
_MOVE_ADVICE: Final = (
    "to move the port to Overswarm with its clients' certificates, run these commands as root."
    " They include this host's migration, and replace any api-addr. {restart}"
)
_RESTARTS: Final = "They restart Docker, which stops this host's containers"
_UNLOCK: Final = (
    "if swarm info | grep -qx 'Swarm: locked'; then"
    " echo 'The restart has locked this manager. Running: swarm unlock'; swarm unlock; fi"
)
_BACKUP: Final = ".before-overswarm"
_HOSTS_IN_JSON: Final = r'"hosts"\s*:\s*\[(\s*"[^"]*"\s*,?)*\s*\]'
_DEFAULT_PORT: Final = 2375


def findings(
    info: Mapping[str, Any], dockerd: Dockerd, migrate: str, *, restarts_engine: bool
) -> Iterator[Finding]:
    """Warn of each of dockerd's TCP ports. One warning has the ``Steps`` that move its port.

    ``migrate`` is the command that migrates this host.
    """
    node = Subject.of_engine(info)
    listeners = dockerd.listeners(dockerd.next_options())
    addresses = [address for address in listeners if address.startswith("tcp://")]
    for position, address in enumerate(sorted(addresses, key=_is_loopback)):
        problem = f"Docker's API on {address} will serve the engine, but not the swarm"
        try:
            files = _movable_files(info, dockerd, is_first=position == 0)
            if not restarts_engine:  # The plan has not tried the restart that the steps will need.
                dockerd.try_edits()
        except HostError as error:
            problem += f". The port cannot move to Overswarm: {error}"
            yield node.warning(Code.API_ACCESS, problem, REMOTE_ADVICE)
            continue
        restart = _RESTARTS
        if restarts_engine and dockerd.unit:
            restart = "The containers keep running; moving the port after the migration stops them"
        steps = [
            *_release(dockerd, address),
            *_configure(address, files),
            _apply(dockerd.unit, address, migrate),
        ]
        finding = node.warning(Code.API_ACCESS, problem, _MOVE_ADVICE.format(restart=restart))
        late = f"to move the port, run these commands as root afterwards. {_RESTARTS}"
        yield finding | {"LateAdvice": late, "Steps": "\n".join(steps)}


def undo_advice() -> str:
    """Return a reminder for an undo if the daemon serves a port with the operator's TLS files."""
    try:
        path = Path(os.environ.get(SWARM_CONFIG) or DAEMON_CONFIG)
        settings = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except (OSError, ValueError):
        return ""
    if not (settings.get("api-addr") and settings.get("api-tlscert")):
        return ""
    return (
        f"Overswarm's daemon still has the TLS port {settings['api-addr']}. To give it to"
        " Docker, follow 'Move the port back' in docs/docker-swarm/tls-port.md. Those"
        " commands include the restart of Docker."
    )


def tls_files(options: Options, launch: Launch) -> TlsFiles:
    """Return dockerd's TLS files. Raises HostError unless it verifies clients with its own CA."""
    verifies = options.switch("tlsverify")
    if not (options.switch("tls") if verifies is None else verifies):
        raise HostError("it does not require client certificates")
    flags = Options(options.arguments, {})
    has_default_files = flags.switch("tls") or flags.switch("tlsverify")
    if not has_default_files and not options.value("tlscacert"):
        raise HostError("tlscacert is not set")
    variable = launch.environment.get
    in_home = Path(variable("HOME") or "/root", ".docker")
    directory = Path(variable("DOCKER_CERT_PATH") or variable("DOCKER_CONFIG") or in_home)
    names = zip(TlsFiles._fields, ("ca.pem", "cert.pem", "key.pem"), strict=True)
    paths = [options.value(key) or directory / default for key, default in names]
    return TlsFiles(*(launch.directory / path for path in paths))


def removal(address: str, text: str) -> str:
    """Return a sed script that removes a listener from a unit or environment file, or ""."""
    target = re.escape(address.removeprefix("tcp://"))
    host, port = _split(address)
    if host in WILDCARDS:
        target = f"(?:{target}|{port})"
    flag = rf"""(?:-H|--host)(?:[=\s]|\\\n)*(["']?)(?:tcp://)?{target}\1(?![\w.:])"""
    socket = rf"ListenStream *= *{target}(?![\w.:])"
    active = re.sub(r"(?m)^\s*[#;].*", "", text)
    matches = {match[0] for match in re.finditer(f"{flag}|{socket}", active)}
    return "; ".join(rf"s#{_literal(match)}([^0-9]|$)#\1#g" for match in sorted(matches))


def _movable_files(info: Mapping[str, Any], dockerd: Dockerd, *, is_first: bool) -> TlsFiles:
    options = dockerd.next_options()
    files = tls_files(options, dockerd.next_launch)
    if info["Plugins"].get("Authorization") or options.values("authorization-plugins"):
        raise HostError("the clients that an authorization plugin restricts would get full access")
    if not is_first:
        raise HostError("api-addr takes only one address")
    files.load()
    return files


def _release(dockerd: Dockerd, address: str) -> list[str]:
    """Return the commands that remove an address from Docker's configuration."""
    hosts = Options((), dockerd.next_options().settings).values("hosts")
    others = [host for host in hosts if address not in {host, f"tcp://{host}"}]
    if others != hosts:
        replacement = re.sub(r"[\\&#]", r"\\\g<0>", f'"hosts": {json.dumps(others)}')
        return _edit(dockerd.config().path, f"s#{_HOSTS_IN_JSON}#{replacement}#")
    commands = []
    for path in map(Path, (*dockerd.next_launch.files, *dockerd.socket_files())):
        if path.exists() and (script := removal(address, path.read_text(errors="replace"))):
            commands += _edit(str(path.resolve()), script)
    if not commands:
        return [f"# First remove {address} from the command that starts dockerd."]
    return [*commands, "systemctl daemon-reload"]


def _edit(path: str, script: str) -> list[str]:
    backup = shlex.quote(path + _BACKUP)
    return [
        f"test -e {backup} || cp -p {shlex.quote(path)} {backup}",
        shlex.join(["sed", "-zEi", script, path]),
    ]


def _configure(address: str, files: TlsFiles) -> Iterator[str]:
    """Yield the commands that give an address and the files to our daemon."""
    yield f"mkdir -p {Path(DAEMON_CONFIG).parent} && echo >> {DAEMON_CONFIG}"
    yield rf"sed -Ei --follow-symlinks '/^\s*api-(addr|tls)/d' {DAEMON_CONFIG}"
    settings = {"addr": join_address(*_split(address)), **files._asdict()}
    for key, value in settings.items():
        line = f"api-{key} = {json.dumps(str(value), ensure_ascii=False)}"
        yield rf"printf '%s\n' {shlex.quote(line)} >> {DAEMON_CONFIG}"


def _apply(unit: str, address: str, migrate: str) -> str:
    """Return the command that migrates, and restarts Docker only if it still has the port then."""
    if not unit:
        return (
            f"{migrate}  # Then restart dockerd if it still has the port, and Overswarm's daemon."
            " With autolock, finish with 'swarm unlock'."
        )
    host, port = _split(address)
    source = f":{port}" if host in WILDCARDS else join_address(host, port)
    is_held = f"ss -Hltnp src {shlex.quote(source)} | grep -q dockerd"
    restart = f"if {is_held}; then systemctl restart {shlex.quote(unit)}; fi"
    return f"{migrate} && {restart} && systemctl restart swarm && {_UNLOCK}"


def _split(address: str) -> tuple[str, int]:
    """Return the host and the port of a ``tcp://`` address, with dockerd's defaults."""
    try:
        url = urlsplit(address)
        port = url.port or _DEFAULT_PORT
    except ValueError as error:
        raise HostError(f"{address} is not a valid address") from error
    return url.hostname or "127.0.0.1", port


def _is_loopback(address: str) -> bool:
    host, _ = _split(address)
    return host in {"localhost", "::1"} or host.startswith("127.")


def _literal(text: str) -> str:
    return re.sub(r"[.\[\\]", r"\\\g<0>", text).replace("\n", r"\n").replace("\t", r"\t")
