"""Installs the plugin and one configuration file per network for container runtimes.

Each runtime uses different directories, so files are written to whichever ones exist. All functions
block and should be called in a worker thread.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.cni import plugin, subnets
from agent.engines.cni.requests import CAPABILITIES, VERSIONS
from agent.engines.local_networks import LocalSubnet
from swarm.contract import RUN_DIR
from swarm.docker.address_pools import PODMAN_DROP_IN
from swarm.model import Network
from swarm.util.files import public_directory, replace_file
from swarm.util.ip import IPNetwork

ROOT: Final = Path("/")
SOCKET: Final = "cni.sock"
"""File name of the CNI server's socket in the run directory."""

TYPE: Final = "overswarm"
"""Name of the CNI plugin and of its executable."""

CNI_PLUGINS: Final = ("usr/lib/cni", "usr/libexec/cni", "opt/cni/bin")
CNI_NETWORKS: Final = ("etc/cni/net.d", "opt/cni/config")
"""Directories for CNI network configurations: the standard one and Nomad's."""

NETAVARK: Final = ("usr/lib/podman/netavark", "usr/libexec/podman/netavark")
"""Possible locations of netavark, which replaces CNI in Podman 5."""
NETAVARK_PLUGINS: Final = "usr/lib/netavark"
NETAVARK_NETWORKS: Final = "etc/containers/networks"

PODMAN_TIMEOUT: Final = 30.0

_PREFIX: Final = "zz-overswarm-"
"""File name prefix that makes our CNI configurations sort last.

CRI-O, containerd and ctr use the first file in the directory as the default network.
"""

_SUFFIXES: Final = frozenset({".conf", ".conflist", ".json"})
"""File name extensions of the network configurations that runtimes read."""

_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}")
"""Pattern of the network names that Podman accepts.

Names become file names, so the pattern also prevents path traversal by a malicious manager.
"""

_PODMAN_DEFAULT_NETWORK: Final = "podman"
"""Name of Podman's default network."""

_LABEL: Final = "overswarm.network"
"""Label that marks a Podman 5 network as created by Overswarm."""

_HEADER: Final = """\
#!/bin/sh
''':'
# Overswarm's plugin for container runtimes, written by its daemon.
# Podman queries each network's plugin version in every command. A shell answers ten times faster.
[ "$CNI_COMMAND" != VERSION ] || {{ echo '{version}'; exit; }}
exec {python} -IS "$0" "$@"
'''
"""
"""Header of the installed plugin: a shell script that Python reads as a string literal."""

log = structlog.get_logger(component="cni")


class RuntimeFiles:
    """Writes the plugin and the network configuration files that container runtimes read.

    A daemon with a non-default run directory, as in a lab, writes them to its ``runtimes``
    subdirectory. The host's standard directories may belong to another daemon.
    """

    def __init__(self, run_dir: Path) -> None:
        self._socket = run_dir / SOCKET
        self._shared = run_dir == Path(RUN_DIR)
        self._root = ROOT if self._shared else run_dir / "runtimes"

    def write(self, networks: Iterable[Network], *, prune: bool = True) -> None:
        """Install the plugin and write a configuration file for each network.

        With ``prune``, also remove the files that were written for other networks.

        Raises:
            HostError: a file cannot be written.
        """
        names = {network.spec.annotations.name: network for network in networks}
        usable = {name: names[name] for name in names if _NAME.fullmatch(name)}
        if not self._shared:
            for path in (CNI_PLUGINS[0], CNI_NETWORKS[0], NETAVARK_PLUGINS, NETAVARK_NETWORKS):
                (self._root / path).mkdir(parents=True, exist_ok=True)
        elif any((self._root / path).exists() for path in NETAVARK):
            for path in (NETAVARK_PLUGINS, NETAVARK_NETWORKS):
                public_directory(self._root / path)
            directories = self._existing(*CNI_NETWORKS)
            if usable and not any(list(_our_cni_files(directory)) for directory in directories):
                _let_podman_choose()
        for directory in self._existing(*CNI_PLUGINS, NETAVARK_PLUGINS):
            _replace(directory / TYPE, self._plugin(), mode=0o755)
        for directory in self._existing(*CNI_NETWORKS):
            wanted = {
                f"{_PREFIX}{name}.conflist": cni_network(name)
                for name in usable.keys() - _foreign_network_names(directory)
            }
            _replace_all(directory, wanted, _our_cni_files(directory) if prune else ())
        for directory in self._existing(NETAVARK_NETWORKS):
            ours = set(_our_netavark_files(directory))
            others = {path for path in directory.glob("*.json") if path not in ours}
            wanted = {
                f"{name}.json": netavark_network(name, network)
                for name, network in usable.items()
                if name != _PODMAN_DEFAULT_NETWORK and directory / f"{name}.json" not in others
            }
            _replace_all(directory, wanted, ours if prune else ())

    def local_subnets(self) -> list[LocalSubnet]:
        """Return the subnets of the runtimes' own networks. Our files contain none."""
        paths: list[Path] = []
        for directory in (*CNI_NETWORKS, NETAVARK_NETWORKS):
            with contextlib.suppress(OSError):  # most hosts lack most of them
                paths += sorted((self._root / directory).iterdir())
        return list(subnets.local_subnets(path for path in paths if path.suffix in _SUFFIXES))

    def reserve(self, overlays: Collection[IPNetwork]) -> None:
        """Keep Podman, if it is installed, from choosing these subnets for its own networks.

        Raises:
            HostError: a file cannot be written.
        """
        path = self._root / PODMAN_DROP_IN
        content = subnets.drop_in(self._root, overlays) if shutil.which("podman") else None
        if content is None:
            _remove(path)
        else:
            public_directory(path.parent)
            _replace(path, content, mode=0o644)

    def remove(self) -> None:
        """Remove the installed plugin and all of our network configuration files."""
        if not self._shared:
            shutil.rmtree(self._root, ignore_errors=True)
            return
        _remove(self._root / PODMAN_DROP_IN)
        for directory in self._existing(*CNI_NETWORKS):
            _replace_all(directory, {}, _our_cni_files(directory))
        for directory in self._existing(NETAVARK_NETWORKS):
            _replace_all(directory, {}, _our_netavark_files(directory))
        for directory in self._existing(*CNI_PLUGINS, NETAVARK_PLUGINS):
            _remove(directory / TYPE)

    def _existing(self, *paths: str) -> Iterator[Path]:
        for path in paths:
            directory = self._root / path
            if directory.is_dir():
                yield directory

    def _plugin(self) -> bytes:
        """Return the plugin's source code with this daemon's socket path filled in."""
        version = {"cniVersion": VERSIONS[0], "supportedVersions": VERSIONS}
        system = Path("/usr/bin/python3")
        python = system if system.exists() else Path(sys.executable).resolve()
        text = Path(plugin.__file__).read_text(encoding="utf-8")
        text = text.replace(json.dumps(plugin.SOCKET), json.dumps(str(self._socket)))
        return (_HEADER.format(version=json.dumps(version), python=python) + text).encode()


def cni_network(name: str) -> dict[str, Any]:
    """Return the CNI configuration of a network."""
    capabilities = dict.fromkeys(CAPABILITIES, True)
    plugins = [{"type": TYPE, "capabilities": capabilities}]
    return {"cniVersion": VERSIONS[0], "name": name, "plugins": plugins}


def netavark_network(name: str, network: Network) -> dict[str, Any]:
    """Return the description of a network that Podman 5 reads."""
    created = datetime.fromtimestamp((network.meta.created_at or 0) / 1e9, UTC)
    return {
        "name": name,
        "id": hashlib.sha256(network.id.encode()).hexdigest(),
        "driver": TYPE,
        "created": created.isoformat(),
        "labels": {_LABEL: network.id},
        "internal": network.spec.internal,
        "ipv6_enabled": network.spec.ipv6_enabled,
        "dns_enabled": False,  # Turns off Podman's own DNS server.
        "ipam_options": {"driver": "none"},  # managers allocate the addresses
    }


def _let_podman_choose() -> None:
    """Run Podman 4 once, so that it selects its network backend (CNI or netavark).

    If our CNI files existed on its first run, Podman would select CNI, and might then lack the
    plugins for its default network.
    """
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(
            ["podman", "info"],
            capture_output=True,
            timeout=PODMAN_TIMEOUT,
            check=False,
            umask=0o022,
        )


def _foreign_network_names(directory: Path) -> set[str]:
    """Return the names of the CNI networks in ``directory`` that other programs created.

    Podman warns about duplicate names, so these must be avoided.
    """
    ours = set(_our_cni_files(directory))
    contents = (_read(path) for path in directory.glob("*.conf*") if path not in ours)
    return {str(content.get("name")) for content in contents}


def _our_cni_files(directory: Path) -> Iterator[Path]:
    return directory.glob(f"{_PREFIX}*.conflist")


def _our_netavark_files(directory: Path) -> Iterator[Path]:
    return (
        path for path in directory.glob("*.json") if _LABEL in (_read(path).get("labels") or ())
    )


def _read(path: Path) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):
        content = json.loads(path.read_bytes())
        if isinstance(content, dict):
            return content
    return {}


def _replace_all(directory: Path, wanted: dict[str, dict[str, Any]], ours: Iterable[Path]) -> None:
    for path in list(ours):
        if path.name not in wanted:
            _remove(path)
    for name, content in wanted.items():
        _replace(directory / name, json.dumps(content, indent=1).encode() + b"\n", mode=0o644)


def _remove(path: Path) -> None:
    try:
        path.unlink()
        log.info("runtime.file.removed", path=str(path))
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("runtime.file.stays", path=str(path), reason=error.strerror)


def _replace(path: Path, content: bytes, *, mode: int) -> None:
    """Write a file unless it already has the given content and mode.

    Needless writes would make runtimes reload the directory.
    """
    with contextlib.suppress(OSError):
        if path.read_bytes() == content and path.stat().st_mode & 0o777 == mode:
            return
    replace_file(path, content, mode=mode)
    log.info("runtime.file.written", path=str(path))
