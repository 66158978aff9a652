"""Hosts that boot systemd and Docker, as ``systemd-nspawn`` containers on the network of a lab.

Every boot has a new network namespace and an empty ``/run``; the disk is an overlay on a shared
image. A power cut kills all processes at once, but loses no writes, because the kernel is this
machine's.
"""

from __future__ import annotations

import os
import subprocess
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from support.hosts.base import BootableHost
from support.lab.labs import clean_lab
from swarmctl.lab import hosts
from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import Host, LabState

_WITHHELD = ("sys_time", "sys_module", "sys_rawio")
"""Capabilities that would change this machine."""

_MASKED = (
    *("systemd-sysctl.service", "systemd-modules-load.service", "systemd-binfmt.service"),
    *("console-getty.service", "apt-daily.timer", "apt-daily-upgrade.timer", "fstrim.timer"),
    *("e2scrub_all.timer", "e2scrub_reap.service"),
)
_BOOT = """
cgroup=$1 image=$2 disk=$3; shift 3
echo $$ > "$cgroup/cgroup.procs"
# The host gets only cgroup version 2, even if this machine also has version 1.
[ -e /sys/fs/cgroup/cgroup.procs ] || mount -t cgroup2 none /sys/fs/cgroup
mount -t overlay -o "lowerdir=$image,upperdir=$disk/files,workdir=$disk/work" none "$disk/root"
mount -t tmpfs none /run
exec "$@"
"""


class SystemdHost(BootableHost):
    """One host of ``lab``, whose files are in ``disk``. It can read the ``shared`` directories."""

    def __init__(
        self, lab: LabState, entry: Host, image: Path, disk: Path, shared: Iterable[Path] = ()
    ) -> None:
        super().__init__(lab, entry, image, disk)
        self._shared = shared
        self._cgroup = _own_cgroup() / f"{lab.name}-{entry.name}"
        for directory in ("work", "root", "docker", "files/etc/systemd/system", "files/root"):
            (disk / directory).mkdir(parents=True)
        (disk / "files/var/log/journal").mkdir(parents=True)
        etc = disk / "files/etc"
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "hosts").write_text(f"127.0.0.1 localhost {self.name}\n")
        (etc / "machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (etc / "resolv.conf").write_text(f"nameserver {self.address}\n")  # refuses at once
        for unit in _MASKED:
            (etc / "systemd/system" / unit).symlink_to(os.devnull)

    def power_on(self) -> None:
        if self._process is not None:
            return
        hosts.create_host(self._lab, self._entry)
        self._cgroup.mkdir()
        command = [
            "nsenter", f"--net={self._lab.netns(self.name)}", "unshare", "--mount",
            "sh", "-ec", _BOOT, "sh", self._cgroup, self._image, self._disk,
            "systemd-nspawn", "--boot", f"--directory={self._disk}/root", f"--machine={self.name}",
            "--private-network", "--network-namespace-path=/proc/self/ns/net",
            f"--bind={self._disk}/docker:/var/lib/docker",
            *(f"--bind-ro={directory}" for directory in self._shared),
            "--register=no", "--keep-unit", "--console=read-only", "--link-journal=no",
            "--resolv-conf=off", "--timezone=off", "--capability=all",
            "--drop-capability=" + ",".join(f"CAP_{each.upper()}" for each in _WITHHELD),
        ]  # fmt: skip
        variables = {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1", "SYSTEMD_SECCOMP": "0"}
        self._launch(command, os.environ | variables)

    def cut_power(self) -> None:
        if self._process is None:
            return
        (self._cgroup / "cgroup.kill").write_text("1")
        self._process.kill()
        self._process.wait()
        self._process = None
        wait_until(
            lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(),
            seconds=self.patience,
            what=f"processes of {self.name} do not end",
        )
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            Path(directory).rmdir()
        # The kernel destroys a namespace later, and the next boot needs the port's name.
        port = ["ip", "link", "delete", hosts.port_name(self.name)]
        subprocess.run(["nsenter", f"--net={self._lab.underlay_netns}", *port], check=True)
        hosts.remove_host(self._lab, self.name)

    def _accepts_commands(self) -> bool:
        return self._init() is not None

    def _command_on_host(self, command: list[str]) -> list[str]:
        return [
            "nsenter", f"--target={self._init()}", "--all", "--root", "--wdns=/root",
            "setpriv", "--bounding-set=" + ",".join(f"-{each}" for each in _WITHHELD), *command,
        ]  # fmt: skip

    def _init(self) -> int | None:
        """Return the id of the host's systemd, as this machine sees it."""
        try:
            pids = (self._cgroup / "payload/init.scope/cgroup.procs").read_text().split()
        except OSError:
            return None
        return next((int(pid) for pid in pids if _is_init(pid)), None)


def boot(*machines: BootableHost) -> None:
    for machine in machines:
        machine.power_on()
    for machine in machines:
        machine.await_boot()


def booted_hosts(
    purpose: str, names: Sequence[str], image: Path, disks: Path
) -> AbstractContextManager[list[BootableHost]]:
    """Provide containers with the same image on a lab of their own."""
    return booted(SystemdHost, purpose, dict.fromkeys(names, image), disks)


@contextmanager
def booted(
    kind: type[BootableHost], purpose: str, images: Mapping[str, Path], disks: Path
) -> Iterator[list[BootableHost]]:
    """Provide hosts on a lab of their own. ``images`` maps their names to their images."""
    with clean_lab(purpose) as lab, ExitStack() as stack:
        state = LabState(lab.name)
        hosts.create_underlay(state)
        machines = []
        for number, (name, image) in enumerate(images.items(), start=1):
            entry = Host(name=name, role="bare", number=number)
            machines.append(kind(state, entry, image, disks / name))
            stack.callback(machines[-1].destroy)
        boot(*machines)
        yield machines


def shut_down(*machines: BootableHost) -> None:
    for machine in machines:
        machine.begin_shutdown()
    for machine in machines:
        machine.await_shutdown()


def _is_init(pid: str) -> bool:
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    return any(line.startswith("NSpid:") and line.endswith("\t1") for line in lines)


def _own_cgroup() -> Path:
    root = Path("/sys/fs/cgroup")
    if not (root / "cgroup.procs").exists():
        root /= "unified"
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    return root / next(line for line in lines if line.startswith("0::")).removeprefix("0::/")
