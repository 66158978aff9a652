"""Hosts that boot systemd and Docker, as ``systemd-nspawn`` containers on the network of a lab.

Every boot has a new network namespace and an empty ``/run``; the disk is an overlay on a shared
image. A power cut kills all processes at once, but loses no writes, because the kernel is this
machine's.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.lab.labs import clean_lab
from swarmctl.lab import hosts
from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import Host, LabState

PATIENCE = 180
"""Seconds for a boot, a shutdown or a command."""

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


class SystemdHost:
    """One host of ``lab``, whose files are in ``disk``. It can read the ``shared`` directories."""

    def __init__(
        self, lab: LabState, entry: Host, image: Path, disk: Path, shared: Iterable[Path] = ()
    ) -> None:
        self._shared = shared
        self.name, self.address = entry.name, entry.address
        self.gateway = lab.underlay_netns
        self._lab, self._entry, self._image, self._disk = lab, entry, image, disk
        self._cgroup = _own_cgroup() / f"{lab.name}-{entry.name}"
        self._nspawn: subprocess.Popen[bytes] | None = None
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

    # Power

    def power_on(self) -> None:
        """Begin to boot, unless the host is running."""
        if self._nspawn is not None:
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
        with (self._disk / "console").open("ab") as console:
            self._nspawn = subprocess.Popen(
                command,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def await_boot(self) -> None:
        """Wait until systemd has started everything."""

        def has_booted() -> bool:
            assert self._nspawn.poll() is None, self._console()
            if self._init() is None:
                return False
            return self.attempt("systemctl is-active multi-user.target").returncode == 0

        wait_until(
            has_booted,
            seconds=PATIENCE,
            what=lambda: f"{self.name} does not boot: {self._console()}",
        )

    def begin_shutdown(self) -> None:
        self.attempt("systemctl --no-block poweroff")

    def await_shutdown(self) -> None:
        self._nspawn.wait(PATIENCE)
        self.cut_power()

    def cut_power(self) -> None:
        if self._nspawn is None:
            return
        (self._cgroup / "cgroup.kill").write_text("1")
        self._nspawn.kill()
        self._nspawn.wait()
        self._nspawn = None
        wait_until(
            lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(),
            seconds=PATIENCE,
            what=f"processes of {self.name} do not end",
        )
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            Path(directory).rmdir()
        # The kernel destroys a namespace later, and the next boot needs the port's name.
        port = ["ip", "link", "delete", hosts.port_name(self.name)]
        subprocess.run(["nsenter", f"--net={self._lab.underlay_netns}", *port], check=True)
        hosts.remove_host(self._lab, self.name)

    # Use

    def attempt(
        self, script: str, stdin: bytes = b"", *, seconds: int = PATIENCE
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script on the host; standard error is part of its output."""
        command = [
            "nsenter", f"--target={self._init()}", "--all", "--root", "--wdns=/root",
            "setpriv", "--bounding-set=" + ",".join(f"-{each}" for each in _WITHHELD),
            "timeout", str(seconds), "sh", "-ec", script,
        ]  # fmt: skip
        ended = subprocess.run(
            command,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8"},
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        output = ended.stdout.decode(errors="replace").strip()
        return subprocess.CompletedProcess(script, ended.returncode, output)

    def run(self, script: str, stdin: bytes = b"", *, seconds: int = PATIENCE) -> str:
        """Run a script that must succeed, and return its output."""
        ended = self.attempt(script, stdin, seconds=seconds)
        assert ended.returncode == 0, f"{self.name}: {script}\n{ended.stdout}\n{self.journal()}"
        return ended.stdout

    def until(self, script: str, expected: str = "") -> None:
        """Repeat a script until it succeeds with ``expected`` in its output."""
        last = None

        def succeeds() -> bool:
            nonlocal last
            last = self.attempt(script)
            return last.returncode == 0 and expected in last.stdout

        wait_until(
            succeeds,
            seconds=PATIENCE / 2,
            what=lambda: f"{self.name}: {script}\n{last.stdout}\n{self.journal()}",
        )

    def journal(self) -> str:
        return self.attempt(
            "journalctl -b -o cat -u swarm -u docker | grep -v module=grpc | tail -n 50 "
            "| cut -c -300"
        ).stdout

    def _init(self) -> int | None:
        """Return the id of the host's systemd, as this machine sees it."""
        try:
            pids = (self._cgroup / "payload/init.scope/cgroup.procs").read_text().split()
        except OSError:
            return None
        return next((int(pid) for pid in pids if _is_init(pid)), None)

    def _console(self) -> str:
        return (self._disk / "console").read_text(errors="replace")[-3000:]

    def destroy(self) -> None:
        self.cut_power()
        shutil.rmtree(self._disk)


def boot(*machines: SystemdHost) -> None:
    for machine in machines:
        machine.power_on()
    for machine in machines:
        machine.await_boot()


@contextmanager
def booted_hosts(
    purpose: str, names: Sequence[str], image: Path, disks: Path
) -> Iterator[list[SystemdHost]]:
    """Provide hosts on a lab of their own."""
    with clean_lab(purpose) as lab, ExitStack() as stack:
        state = LabState(lab.name)
        hosts.create_underlay(state)
        machines = []
        for number, name in enumerate(names, start=1):
            entry = Host(name=name, role="bare", number=number)
            machines.append(SystemdHost(state, entry, image, disks / name))
            stack.callback(machines[-1].destroy)
        boot(*machines)
        yield machines


def shut_down(*machines: SystemdHost) -> None:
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
