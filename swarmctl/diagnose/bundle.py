"""Makes a bug report archive with the daemon's log and the state of the host and cluster.

The archive omits keys, tokens, and the environment, arguments and output of containers. As a second
line of defence, all content passes through :func:`redact`.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shlex
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client
from swarm.contract import DAEMON_CONFIG, SWARM_CONFIG
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarm.reports.task_errors import shareable_error, without_output
from swarmctl.diagnose.check import Check
from swarmctl.diagnose.local import netstate
from swarmctl.diagnose.output import as_json

MAX_TEXT: Final = 4 << 20
"""Maximum number of characters in each archived file. Longer files keep only their end."""

COMMAND_TIMEOUT: Final = 10.0

HOST_COMMANDS: Final = {
    "system": "uname -a; cat /etc/os-release; uptime; free -m; df -h",
    "sockets": "ss -lntup",
    "ipsec-policies": "ip xfrm policy",  # "ip xfrm state" would reveal the keys
}
IPSEC_COMMAND: Final = "ip xfrm policy; cat /proc/net/xfrm_stat"
LOG_COMMAND: Final = "journalctl --unit swarm --lines 10000 --no-pager --output cat"

_SECRETS: Final = re.compile(
    r"SWM(?:TKN|KEY)-[\w+/=-]+"
    r"|-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    r"|(?<=password=)\S+|(?<=token=)\S+|(?<=secret=)\S+",
    re.DOTALL | re.IGNORECASE,
)


def redact(text: str) -> str:
    """Replace join tokens, unlock keys, private keys and passwords with a placeholder."""
    return _SECRETS.sub("[removed]", text)


def make_bundle(client: Client, checks: Iterable[Check], run_dir: Path) -> bytes:
    """Return a bug report archive, which is a compressed tar file.

    Args:
        client: a client of the local daemon, which need not be running.
        checks: the results of ``swarm doctor``.
        run_dir: the daemon's run directory.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in _contents(client, checks, run_dir):
            data = redact(text)[-MAX_TEXT:].encode(errors="replace")
            entry = tarfile.TarInfo(f"swarm/{name}")
            entry.size = len(data)
            entry.mtime = int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def _contents(client: Client, checks: Iterable[Check], run_dir: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each file in the archive."""
    findings = (replace(check, text=without_output(check.text)) for check in checks)
    yield "doctor.json", _json(list(map(as_json, findings)))
    for name, question in _QUESTIONS.items():
        try:
            yield f"{name}.json", _json(question(client))
        except SwarmError as error:
            yield f"{name}.error", str(error)
    for name, command in HOST_COMMANDS.items():
        yield f"host/{name}.txt", _run(command)
    with contextlib.suppress(OSError):
        config = Path(os.environ.get(SWARM_CONFIG) or DAEMON_CONFIG)
        yield "host/daemon.toml", config.read_text(errors="replace")
    yield "host/network.json", _network(None)
    yield "host/firewall.txt", _rules(Path("/proc/self/ns/net"))
    routers = []
    try:
        routers = sorted((run_dir / "netns").iterdir())
    except PermissionError:
        yield "routers.error", "only root can look into the routers"
    except FileNotFoundError:
        pass  # the daemon has never run
    for router in routers:
        yield f"routers/{router.name}/network.json", _network(router)
        yield f"routers/{router.name}/firewall.txt", _rules(router)
        if router.name == "ipsec":
            enter = shlex.join(["nsenter", f"--net={router}", "sh", "-c", IPSEC_COMMAND])
            yield "routers/ipsec/policies.txt", _run(enter)
    yield "log.txt", "\n".join(map(without_output, _log(run_dir).split("\n")))


def _json(content: Any) -> str:
    return json.dumps(content, indent=1, default=str)


def _run(command: str) -> str:
    try:
        result = subprocess.run(
            ["sh", "-c", f"({command}) 2>&1"],
            capture_output=True,
            timeout=COMMAND_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return result.stdout.decode(errors="replace")


def _network(netns: Path | None) -> str:
    """Return the configuration of a network namespace as JSON. None selects the current one."""
    try:
        with in_netns(netns) if netns else contextlib.nullcontext():
            return _json(netstate.dump())
    except (SwarmError, OSError) as error:
        return _json({"error": str(error)})


def _rules(netns: Path) -> str:
    """Return the nftables rules of a network namespace, without needing the nft program."""
    try:
        with in_netns(netns), Nftables() as nft:
            return "".join(_table(nft, family, name) for family, name in nft.tables())
    except (SwarmError, OSError) as error:
        return str(error)


def _table(nft: Nftables, family: str, name: str) -> str:
    try:
        return nft.text(f"list table {family} {name}")
    except SwarmError as error:
        return f"# {family} {name}: {error}\n"


def _log(run_dir: Path) -> str:
    """Return the end of the daemon's log, from its log file or from the journal."""
    try:
        pid = int((run_dir / "daemon.lock").read_text().partition(" ")[0])
        log = Path(f"/proc/{pid}/fd/1").resolve()
        if log.is_file():
            with log.open("rb") as file:
                if file.seek(max(0, log.stat().st_size - MAX_TEXT)):
                    file.readline()  # The rest of a line does not show what must be removed.
                return file.read().decode(errors="replace")
    except (OSError, ValueError):
        pass  # the daemon is not running
    return _run(LOG_COMMAND)


def _info(client: Client) -> Any:
    return MessageToDict(client.info())


def _gossip(client: Client) -> Any:
    return MessageToDict(client.local.GossipStatus(local_pb2.GossipStatusRequest()))


def _endpoints(client: Client) -> Any:
    return MessageToDict(client.local.ListEndpoints(local_pb2.ListEndpointsRequest()))


def _nodes(client: Client) -> Any:
    return [
        {
            "id": node.id,
            "name": node.hostname,
            "role": node.role.name,
            "availability": node.spec.availability.name,
            "state": node.status.state.name,
            "message": node.status.message,
            "address": node.status.addr,
            "manager": str(node.manager_status or ""),
        }
        for node in client.nodes()
    ]


def _networks(client: Client) -> Any:
    return [
        {
            "id": network.id,
            "name": network.spec.annotations.name,
            "attachable": network.spec.attachable,
            "internal": network.spec.internal,
            "ingress": network.spec.ingress,
            "options": dict(network.driver_state.options) if network.driver_state else {},
            "subnets": [config.subnet for config in network.ipam.configs] if network.ipam else [],
        }
        for network in client.networks()
    ]


def _tasks(client: Client) -> Any:
    services = {service.id: service.spec.annotations.name for service in client.services()}
    return [
        {
            "id": task.id,
            "service": services.get(task.service_id, ""),
            "node": task.node_id,
            "desired": task.desired_state.name,
            "state": task.status.state.name,
            "error": shareable_error(task.status),
            "addresses": [
                address for attachment in task.networks for address in attachment.addresses
            ],
        }
        for task in client.tasks()
    ]


_QUESTIONS: Final[dict[str, Callable[[Client], Any]]] = {
    "info": _info,
    "gossip": _gossip,
    "endpoints": _endpoints,
    "nodes": _nodes,
    "networks": _networks,
    "tasks": _tasks,
}
