"""Restarts ``dockerd`` without stopping its containers.

Both leaving a swarm and a clean shutdown remove the node's tasks, but they survive SIGKILL. A
``dockerd`` that then starts with ``live-restore`` and without the swarm's files treats them as
ordinary containers.

Source: moby ``daemon/cluster/swarm.go`` and ``daemon/daemon.go``.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final

from swarm.docker.process import (
    DEFAULT_CONFIG,
    answering_process,
    exec_root,
    launched_at,
    parse_settings,
    setting,
)
from swarm.docker.reloads import lost_on_reload, release_of
from swarm.errors import HostError
from swarm.linux import systemd
from swarm.util.files import replace_file
from swarmctl.migrate.docker import CALL_TIMEOUT, Docker
from swarmctl.migrate.launch import Launch, WouldNotStartError, next_launch
from swarmctl.migrate.options import Options
from swarmctl.migrate.starts import DirectStart, Start, UnitStart
from swarmctl.migrate.storage import Storage
from swarmctl.migrate.trial import try_start

LIVE_RESTORE: Final = "live-restore"
SEVERAL_GATEWAYS: Final = (28,)
"""First Docker version in which host-gateway has an IPv6 address too."""

_FILE_SETTINGS: Final = ("seccomp-profile", "tlscacert", "tlscert", "tlskey")
_SUPERVISORS: Final = frozenset({"runsv", "s6-supervise", "supervisord", "supervise-daemo"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Docker's configuration file. ``original`` is its initial content, or None if absent.

    ``pinned`` is a JSON object with further settings that are needed together with live-restore.
    """

    path: str
    original: str | None
    pinned: str = "{}"

    @classmethod
    def read(cls, path: str) -> Config:
        return cls(path=path, original=_read(path))

    def set_live_restore(self, *, value: bool) -> None:
        settings = {**parse_settings(_read(self.path)), LIVE_RESTORE: value}
        for key, pinned in parse_settings(self.pinned).items():
            if value:
                settings.setdefault(key, pinned)
            elif settings.get(key) == pinned:
                del settings[key]
        self._write(json.dumps(settings, indent=2) + "\n")

    def put_back(self) -> None:
        """Restore the original file, unless settings other than live-restore have changed since."""
        ignored = {LIVE_RESTORE: False}
        if parse_settings(_read(self.path)) | ignored != parse_settings(self.original) | ignored:
            return
        if self.original is None:
            Path(self.path).unlink(missing_ok=True)
        else:
            self._write(self.original)

    def _write(self, text: str) -> None:
        path = Path(self.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        mode = path.stat().st_mode & 0o777 if path.exists() else 0o644
        replace_file(path, text.encode(), durable=True, mode=mode)


class Dockerd:
    """The running ``dockerd`` process behind an engine's socket. Methods raise HostError.

    Attributes:
        proc: its ``/proc`` directory.
        root: its root directory, as this process sees it.
        unit: the systemd unit whose main process it is; empty if there is none.
    """

    def __init__(self, docker: Docker) -> None:
        with _errors(f"find the process behind {docker.path}"):
            self.pid = answering_process(docker.path, CALL_TIMEOUT)
            self.proc = Path(f"/proc/{self.pid}")
            self._running = Launch.of_process(self.proc)
            self._program = self._running.program
            groups = (self.proc / "cgroup").read_text().split()
        self._docker = docker
        self.root = self.proc / "root"
        units = {group.rpartition("/")[2] for group in groups if group.endswith(".service")}
        self.unit = next((unit for unit in units if _show(unit, "MainPID") == str(self.pid)), "")

    def config(self) -> Config:
        """Return the configuration file that dockerd will read when it starts next."""
        name = self.next_launch.flag("config-file") or DEFAULT_CONFIG
        path = os.path.realpath(self.proc / "cwd" / name)
        return Config.read(path)

    def next_options(self) -> Options:
        """Return the settings with which dockerd will start next."""
        return Options(self.next_launch.arguments, parse_settings(self.config().original))

    def pinned_settings(self) -> dict[str, Any]:
        """Return the settings that dockerd derives too late for the containers that it restores.

        Without the address of host-gateway, it restores a container that uses this name without
        its network settings, and can then connect it to no network.
        """
        configs = [container["HostConfig"] for container in self._docker.containers()]
        entries = [entry for config in configs for entry in config["ExtraHosts"] or ()]
        with _errors("read Docker's configuration"):
            is_set = setting(self.proc, "host-gateway-ip") or setting(self.proc, "host-gateway-ips")
        if is_set or not any(entry.endswith(":host-gateway") for entry in entries):
            return {}
        subnets = self._docker.call("GET", "/networks/bridge")["IPAM"]["Config"]
        gateways = [
            own.get("Gateway") or str(ip_network(own["Subnet"], strict=False)[1]) for own in subnets
        ]
        if self._release() >= SEVERAL_GATEWAYS:
            return {"host-gateway-ips": gateways}
        return {"host-gateway-ip": gateways[0]}

    def _release(self) -> tuple[int, ...]:
        return release_of(self._docker.call("GET", "/version")["Version"])

    def netns_dir(self) -> str:
        """Return the directory of dockerd's network namespaces, relative to :attr:`root`."""
        with _errors("read Docker's configuration"):
            chosen = exec_root(self.proc)
        # Avoid /var/run: it is an absolute symlink, which would resolve outside dockerd's root.
        return f"{chosen}/netns".replace("/var/run/", "/run/", 1)

    def obstacles(self) -> Iterator[str]:
        """Yield the reasons why dockerd cannot be restarted safely."""
        if self._program.name.endswith(" (deleted)"):
            yield "Docker has been upgraded since it started"
        elif not self._program.name.startswith("dockerd"):
            yield f"{self._program} answers on Docker's socket, not dockerd"
        elif self._program.is_relative_to("/snap"):
            yield "Docker is a snap"
        if self.unit and _show(self.unit, "KillMode") not in {"process", "none"}:
            yield f"{self.unit} does not have KillMode=process"
        if not self.unit:
            parent = self._parent()
            if parent in _SUPERVISORS:
                yield f"Docker is run by {parent}, not by systemd"
        if any(argument.startswith(f"--{LIVE_RESTORE}") for argument in self.next_launch.arguments):
            yield f"Docker's command line sets --{LIVE_RESTORE}"
        try:
            config = self.config()
            parse_settings(config.original)
        except HostError as error:
            yield str(error)
            return
        directory = next(ancestor for ancestor in Path(config.path).parents if ancestor.exists())
        if not os.access(directory, os.W_OK) or is_mount_point(Path(config.path)):
            yield f"{config.path} cannot be replaced"

    def check_storage(self) -> Storage:
        """Raise WouldNotStartError unless Docker's next start finds its containers and images."""
        info = self._docker.call("GET", "/info")
        storage = Storage(info, self.root, self.next_launch, self.next_options())
        with _errors("find Docker's data"):
            storage.check(self._docker.containers())
        return storage

    def try_edits(self) -> str:
        """Check that Docker would start again with its containers. Raises WouldNotStartError.

        Returns the reason if an edited configuration could not be checked, and "" otherwise.
        """
        launch = self.next_launch
        config = self.config()
        options = self.next_options()
        options.settings[LIVE_RESTORE] = True
        storage = self.check_storage()  # first, because a trial sets userns-remap up
        named = map(options.value, _FILE_SETTINGS)
        link = launch.flag("config-file") or DEFAULT_CONFIG
        paths = [config.path, link, *launch.files, *filter(None, named)]
        if launch.is_like(self._running) and not any(map(self._has_changed, paths)):
            return ""
        try:
            try_start(self._docker, self.proc, launch, options, storage.next_driver())
        except WouldNotStartError:
            raise
        except (HostError, OSError) as error:
            return str(error)
        if launch.wrapper and any(map(self._has_changed, launch.files)):
            return f"{launch.wrapper} decides dockerd's command line"
        return ""

    def edited_files(self) -> list[str]:
        """Return the configuration and unit files that have changed since dockerd started."""
        paths = [self.config().path, *self.next_launch.files]
        return [path for path in paths if Path(path).exists() and self._has_changed(path)]

    def _has_changed(self, name: str) -> bool:
        """Return whether a file may have been written, replaced or deleted since the start."""
        path = self._running.directory / name
        with contextlib.suppress(OSError):
            status = path.lstat() if path.exists() else path.parent.stat()
            return status.st_ctime > launched_at(self.proc)
        return path.exists()  # The setting pidfile has changed.

    @cached_property
    def next_launch(self) -> Launch:
        """The command line and the environment with which dockerd will start next."""
        with _errors("read Docker's unit"):
            return next_launch(self.unit, self._running) if self.unit else self._running

    def socket_files(self) -> list[str]:
        """Return the files of the socket units that start dockerd."""
        units = _show(self.unit, "TriggeredBy").split() if self.unit else []
        return [path for unit in units for path in _show(unit, "FragmentPath,DropInPaths").split()]

    def listeners(self, options: Options | None = None) -> list[str]:
        """Return the addresses of the engine's API: paths of sockets, and ``tcp://`` URLs.

        ``options`` replace those of the running process.
        """
        with _errors("read Docker's configuration"):
            values = options.values("hosts") if options else setting(self.proc, "hosts", "host")
        hosts = list(map(str, values))
        if self.unit and any(host.startswith("fd://") for host in hosts):
            for unit in _show(self.unit, "TriggeredBy").split():
                hosts += re.findall(r"(\S+) \(Stream\)", _show(unit, "Listen"))
        addresses = []
        for host in hosts:
            if host.startswith(("/", "unix:///")):
                addresses.append(host.removeprefix("unix://"))
            elif host and not host.startswith(("fd://", "unix://")):
                addresses.append(f"tcp://{host.removeprefix('tcp://')}")
        return addresses

    def lost_on_reload(self) -> tuple[str, ...]:
        """Name the settings that :meth:`reload` would destroy."""
        with _errors("read Docker's configuration"):
            return tuple(lost_on_reload(self._docker.call("GET", "/info"), self.proc))

    def dependents(self) -> list[str]:
        """Return the active units that systemd may restart together with dockerd."""
        if not self.unit:
            return []
        names = _show(self.unit, "RequiredBy,BoundBy,ConsistsOf").split()
        services = {name for name in names if name.endswith(".service")}
        return sorted(name for name in services if _show(name, "ActiveState") == "active")

    def reload(self) -> None:
        with _errors("reload Docker's configuration"):
            os.kill(self.pid, signal.SIGHUP)

    def restart(
        self, wait: Callable[[Callable[[], str]], None], meanwhile: Callable[[], None]
    ) -> Start:
        """Kill dockerd and start it again, without waiting until it is ready.

        ``wait`` is :meth:`Host.wait`. ``meanwhile`` is called while no dockerd runs.
        """
        with _errors("restart Docker"), contextlib.ExitStack() as stack:
            start: Start
            if self.unit:
                start = UnitStart(self.proc, self.config().path, self.unit)
            else:
                start = DirectStart(self.proc, self.config().path, stack)
            os.kill(self.pid, signal.SIGKILL)
            wait(lambda: "Docker to end" if self.proc.exists() else "")
            try:
                meanwhile()
            finally:
                start.begin()
        return start

    def _parent(self) -> str:
        with contextlib.suppress(OSError):
            _, _, after_name = (self.proc / "stat").read_text().rpartition(")")
            _state, pid, *_ = after_name.split()
            return Path(f"/proc/{pid}/comm").read_text().strip()
        return ""


def is_mount_point(path: Path) -> bool:
    """Return whether ``path`` is a mount point.

    Unlike :func:`os.path.ismount`, this detects bind mounts within one file system.
    """
    escaped = str(path.parent.resolve() / path.name).replace(" ", r"\040")
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return any(line.split()[4] == escaped for line in lines)


def _show(unit: str, properties: str) -> str:
    with contextlib.suppress(HostError):
        return "\n".join(systemd.show(unit, properties)[0].values())
    return ""


def _read(path: str) -> str | None:
    with _errors(f"read {path}"), contextlib.suppress(FileNotFoundError):
        return Path(path).read_bytes().decode(errors="surrogateescape")
    return None


@contextlib.contextmanager
def _errors(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(f"cannot {action}: {error.strerror or error}") from error
