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
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final

from swarm.docker.process import (
    DEFAULT_CONFIG,
    answering_process,
    flag_values,
    launched_at,
    parse_settings,
    read_strings,
    setting,
)
from swarm.docker.reloads import lost_on_reload, release_of
from swarm.errors import HostError
from swarm.util.files import replace_file
from swarmctl.migrate.docker import CALL_TIMEOUT, Docker

LIVE_RESTORE: Final = "live-restore"
VALIDATES: Final = (23,)
"""First Docker version with ``dockerd --validate``."""
SEVERAL_GATEWAYS: Final = (28,)
"""First Docker version in which host-gateway has an IPv6 address too."""

_NAMESPACES: Final = {"mnt": "mount", "pid": "pid", "net": "net", "uts": "uts", "ipc": "ipc"}
_SUPERVISORS: Final = frozenset({"runsv", "s6-supervise", "supervisord", "supervise-daemo"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Docker's configuration file. ``original`` is its initial content, or None if absent.

    ``pinned`` is a JSON object with further settings that are needed together with live-restore.
    """

    path: str
    original: str | None
    pinned: str = "{}"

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
            self._argv = read_strings(self.proc / "cmdline")
            self._program = (self.proc / "exe").readlink()
            groups = (self.proc / "cgroup").read_text().split()
        self._docker = docker
        self.root = self.proc / "root"
        units = {group.rpartition("/")[2] for group in groups if group.endswith(".service")}
        self.unit = next((unit for unit in units if _show(unit, "MainPID") == str(self.pid)), "")

    def config(self) -> Config:
        path = os.path.realpath(self.proc / "cwd" / (self._flag("config-file") or DEFAULT_CONFIG))
        return Config(path=path, original=_read(path))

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
        chosen = self._flag("exec-root") or parse_settings(self.config().original).get("exec-root")
        # Avoid /var/run: it is an absolute symlink, which would resolve outside dockerd's root.
        return f"{chosen or '/run/docker'}/netns".replace("/var/run/", "/run/", 1)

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
        if any(argument.startswith(f"--{LIVE_RESTORE}") for argument in self._argv):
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
        if complaint := self._validate():
            yield f"Docker would not start with its current configuration ({complaint})"

    def _validate(self) -> str:
        """Return dockerd's objection to a configuration that was edited since its start, if any."""
        release = self._release()
        is_dockerd = self._program.name == "dockerd"
        if not is_dockerd or release < VALIDATES or self.edited_files() != [self.config().path]:
            return ""  # After an edit of the unit, the next command line is unknown.
        command = [str(self._program), *self._argv[1:], "--validate"]
        with _errors("validate Docker's configuration"):
            result = subprocess.run(
                command,
                cwd=self.proc / "cwd",
                env=self._environment(),
                capture_output=True,
                text=True,
                check=False,
            )
        return result.stderr.strip().rpartition("\n")[2] if result.returncode else ""

    def edited_files(self) -> list[str]:
        """Return the configuration and unit files that have changed since dockerd started."""
        paths = [self.config().path]
        if self.unit:
            words = _show(self.unit, "FragmentPath,DropInPaths,EnvironmentFiles").split()
            paths += [word for word in words if word.startswith("/")]
        edited = []
        for path in paths:
            with contextlib.suppress(OSError):  # the file is optional
                if Path(path).stat().st_mtime > launched_at(self.proc):
                    edited.append(path)
        return edited

    def listeners(self) -> list[str]:
        """Return the addresses of the engine's API: paths of sockets, and ``tcp://`` URLs."""
        with _errors("read Docker's configuration"):
            hosts = list(map(str, setting(self.proc, "hosts", "host")))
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
    ) -> None:
        """Kill dockerd and start it again, without waiting until it is ready.

        ``wait`` is :meth:`Host.wait`. ``meanwhile`` is called while no dockerd runs.
        """
        with _errors("restart Docker"), contextlib.ExitStack() as stack:
            start = self._systemd_start if self.unit else self._own_start(stack)
            os.kill(self.pid, signal.SIGKILL)
            wait(lambda: "Docker to end" if self.proc.exists() else "")
            try:
                meanwhile()
            finally:
                start()

    def _systemd_start(self) -> None:
        command = [
            "systemctl",
            "restart",
            "--no-block",
            "--job-mode=ignore-dependencies",
            self.unit,
        ]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise HostError(f"cannot start {self.unit}: {result.stderr.strip()}")

    def _own_start(self, stack: contextlib.ExitStack) -> Callable[[], None]:
        """Return a function that restarts dockerd without systemd.

        It reuses the current arguments, environment, namespaces and log file.
        """
        command = ["nsenter"]
        descriptors = []
        directory = (self.proc / "cwd").readlink()
        for kind, option in _NAMESPACES.items():
            if not (self.proc / "ns" / kind).samefile(f"/proc/self/ns/{kind}"):
                descriptor = os.open(self.proc / "ns" / kind, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                descriptors.append(descriptor)
                command.append(f"--{option}=/proc/self/fd/{descriptor}")
        environment = self._environment()
        log = self.proc / "fd/2"
        output_path = log if log.is_file() else Path(os.devnull)
        output = stack.enter_context(output_path.open("ab"))

        def start() -> None:
            subprocess.run(
                ["setsid", "--fork", *command, str(self._program), *self._argv[1:]],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=descriptors,
                check=False,
            )

        return start

    def _environment(self) -> dict[str, str]:
        pairs = (entry.partition("=") for entry in read_strings(self.proc / "environ"))
        return {name: value for name, _, value in pairs}

    def _flag(self, name: str) -> str:
        return next(flag_values(self._argv, name), "")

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
    command = ["systemctl", "show", "--value", f"--property={properties}", "--", unit]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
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
