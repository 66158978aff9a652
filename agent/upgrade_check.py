"""Decides whether a release can take over what runs on this host. It changes nothing.

A daemon takes over from its own release and from the previous minor one. It asks :func:`refusal`
when it starts. Every package embeds this file, and runs it with the installed release's Python
before it replaces anything, so it may import only the standard library.

Usage: ``python -I upgrade_check.py RELEASE CONFIG_FILE``.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import socket
import struct
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

REFUSED: Final = 78
"""The exit code of a refusal. The packages and ``swarm.service`` know it."""

LOCK_FILE: Final = "daemon.lock"
"""The file in the run directory that holds the PID and the release of the last daemon."""

DEFAULTS: Final = {"run-dir": "/run/swarm", "state-dir": "/var/lib/swarm"}

ANSWER_SECONDS: Final = 15.0
"""How long a package waits for the list of nodes."""


def refusal(release: str, run_dir: Path, state_dir: Path) -> str:
    """Return why a daemon of ``release`` must not start here and what to do, or "" if it may."""
    previous = _previous(release)
    _, _, last = _read(run_dir / LOCK_FILE).partition(" ")
    is_recorded = bool(last)
    last = last or _unrecorded_release(run_dir)
    if _is_older(last, previous):
        return (
            f"a release before {previous} has run on this host since it booted (see {run_dir}), "
            f"and {release} cannot take over its containers and networks. Install {previous} "
            f"first, run 'systemctl start swarm', and then install {release}. With several "
            "managers, take all nodes through each minor release in turn."
        )
    if last and not is_recorded and (found := list(_leftovers(run_dir, state_dir))):
        return (
            f"{release} cannot take over what releases before {previous} have left on this host: "
            f"{'; '.join(found)}. Run 'systemctl reboot' with {previous} installed, and then "
            f"install {release}. If other nodes can take this one's tasks, first run "
            "'swarm node update --availability drain NODE' on a manager, and after the reboot "
            "'swarm node update --availability active NODE'."
        )
    return ""


def cluster_refusal(release: str, run_dir: Path) -> str:
    """Return why this manager must not get ``release`` yet and what to do, or "" if it may.

    The new manager would refuse older nodes, and replace their tasks. A worker, and a daemon that
    does not answer, list no nodes.
    """
    previous = _previous(release)
    swarm = Path(sys.executable).with_name("swarm")
    try:
        listing = subprocess.run(
            [swarm, "node", "ls", "--format", "{{json .}}"],
            env={"SWARM_HOST": f"unix://{run_dir}/swarm.sock"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=ANSWER_SECONDS,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    old = [
        f"{node['Hostname']} ({node['OverswarmVersion']})"
        for node in map(json.loads, listing.stdout.splitlines())
        if node["Status"] != "Down" and _is_older(node["OverswarmVersion"], previous)
    ]
    if not old:
        return ""
    return (
        f"a manager with {release} would refuse these nodes, and replace their tasks: "
        f"{', '.join(old)}. Install {previous} on them first, and then install {release} here."
    )


def main(release: str, config_file: str) -> int:
    """Run a package's checks, and return the exit code."""
    if reason := _package_refusal(release, Path(config_file)):
        print(f"error: {reason} Nothing was changed.", file=sys.stderr)  # noqa: T201
        return REFUSED
    return 0


def _package_refusal(release: str, config_file: Path) -> str:
    settings = _read(config_file)
    if "\0" in settings:  # Compatibility with 0.13: it also reads UTF-16 and UTF-32.
        return f"{release} cannot read {config_file}. Save it as UTF-8, and then install {release}."
    options = dict(DEFAULTS)
    with contextlib.suppress(tomllib.TOMLDecodeError):  # The daemon reports that.
        options |= tomllib.loads(settings)
    run_dir, state_dir = Path(options["run-dir"]), Path(options["state-dir"])
    return refusal(release, run_dir, state_dir) or cluster_refusal(release, run_dir)


def _previous(release: str) -> str:
    major, minor = _numbers(release)
    return f"{major}.{minor - 1}.0"


def _is_older(release: str, other: str) -> bool:
    """Compare minor releases. Text that is no release, as on a Docker node, is not older."""
    return () < _numbers(release) < _numbers(other)


def _numbers(release: str) -> tuple[int, ...]:
    match = re.match(r"(\d+)\.(\d+)", release)
    return tuple(map(int, match.groups())) if match else ()


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""


# Compatibility with 0.13: it does not record its release, and keeps objects of older releases. The
# functions from here on, their calls and ``state_dir`` exist only for that. Without them, a lock
# file that holds only a PID shows a release that is too old.


def _unrecorded_release(run_dir: Path) -> str:
    """Return the release of a daemon that has not recorded it, or "" if it has set nothing up."""
    if release := _load(run_dir / "keeper.pid").get("version"):  # since 0.8
        return str(release)
    if (run_dir / "api-port.json").exists():  # 0.13 without a keeper
        return "0.13"
    if (run_dir / "networks").exists() or (run_dir / "docker.sock").exists():
        return "0.12"  # at most
    return ""


def _leftovers(run_dir: Path, state_dir: Path) -> Iterator[str]:
    """Describe what 0.13 still serves, and what would be unsafe or break without that."""
    if (run_dir / "forwarding.json").exists():
        yield "IP forwarding that 0.11 or earlier has turned on"
    if _has_inet_table("overswarm-ipsec"):
        yield (
            "the nftables table 'inet overswarm-ipsec' (0.13.0 deletes it once all nodes of the "
            "encrypted networks answer; remove it from any saved ruleset, too)"
        )
    if _has_link("gw", bytes.fromhex("6ee1caea2d84")):
        yield "a container that 0.9 or earlier has connected"
    if any(map(_is_unconfined, run_dir.glob("containers/*/"))) or any(run_dir.glob("workloads/*/")):
        yield "an unconfined container of 0.3 or earlier"
    if any((state_dir / "tasks" / path.name).exists() for path in run_dir.glob("task-netns/*")):
        yield "a task of 0.1"
    if any(map(_is_unmarked_ingress, run_dir.glob("attachments/*.json"))):
        yield "a task of 0.11 or earlier that publishes a port"
    secrets = Path("/dev/shm", str(run_dir).strip("/").replace("/", "-"))  # noqa: S108
    if any(secrets.glob("*")) and secrets.lstat().st_uid == os.geteuid():  # anyone can create it
        yield f"secrets of 0.3 or earlier in {secrets}"
    for process in map(_load, run_dir.glob("engineapi.*.pid")):
        if _is_older(process.get("version", ""), "0.13") and _is_running(process):
            yield (
                f"an API process of {process['version']} that still has clients "
                f"(for this, 'kill -KILL {process['pid']}' is enough)"
            )


def _is_unconfined(container: Path) -> bool:
    files = {path.name for path in container.glob("*")}
    return {"created", "pid"} <= files and not files & {"confined", "exit", "dead"}


def _is_unmarked_ingress(path: Path) -> bool:
    attachment = _load(path)
    service = attachment.get("service") or {}
    return attachment.get("interface") == "ingress0" and not service.get("bypasses_engine")


def _is_running(process: dict[str, Any]) -> bool:
    fields = _read(Path(f"/proc/{process['pid']}/stat")).rpartition(")")[2].split()
    return bool(fields) and fields[0] != "Z" and fields[19] == process["started"]


def _has_inet_table(name: str) -> bool:
    netlink_netfilter = 12
    new_table, get_table = 0xA00, 0xA01  # linux/netfilter/nf_tables.h
    is_request = inet = table_name = 1
    attribute = struct.pack("=HH32s", 36, table_name, name.encode())
    header = struct.pack("=IHH8xB3x", 20 + len(attribute), get_table, is_request, inet)
    with (
        contextlib.suppress(OSError),  # The kernel has no nftables.
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netlink_netfilter) as channel,
    ):
        channel.send(header + attribute)
        return struct.unpack_from("=4xH", channel.recv(4096)) == (new_table,)
    return False


def _has_link(prefix: str, mac: bytes) -> bool:
    get_mac = 0x8927  # SIOCGIFHWADDR, which fills in a struct ifreq
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", os.fsencode(name))
            with contextlib.suppress(OSError):  # It has just been deleted.
                if name.startswith(prefix) and fcntl.ioctl(channel, get_mac, request)[18:24] == mac:
                    return True
    return False


def _load(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file, or an empty one if the file is missing or damaged."""
    with contextlib.suppress(ValueError):
        if isinstance(content := json.loads(_read(path)), dict):
            return content
    return {}


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
