"""An emulated machine under Debian's stock kernel, whose root is this machine's, read-only.

The test kernel of a container host often lacks ESP; the stock kernel has it. The guest sees the
same files (9p), so it runs this very checkout; it can write only to its own /tmp, /run and /var/lib
and to one directory of ours. Nothing is installed, no disk image is made.
"""

from __future__ import annotations

import compileall
import contextlib
import gzip
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PREPARE = ROOT / "deploy/testing/prepare-kernel.sh"
PACKAGES = ("agent", "manager", "swarm", "swarmctl", "tests")
PREPARE_SECONDS = 300
MEMORY = 2048
"""MiB."""
PATIENCE, REAL_TIME_PATIENCE = 8, 15
"""Slowdown allowed in the guest, as measured by a slow clock and by the real one."""

SLOW_CLOCK = ("tsc_early_khz=12000000", "pmtmr=0", "nohpet", "noapictimer")
"""Kernel options that overstate the processor's frequency about five times.

They also hide the timers that would correct it.
"""

KERNEL_OPTIONS = (
    *("console=ttyS0", "loglevel=5", "panic=-1"),
    # Hardening and self-tests only cost time here.
    *("mitigations=off", "init_on_alloc=0", "hardened_usercopy=off", "randomize_kstack_offset=off"),
    *("cryptomgr.notests", "nowatchdog", "audit=0", "psi=0", "transparent_hugepage=never"),
    # Few tests set such limits, and every page fault would be accounted.
    "cgroup_disable=memory,io",
    # Otherwise the kernel takes an emulator on a busy host for broken hardware.
    *("no_timer_check", "tsc=reliable"),
    # The emulator translates a program again whenever it is loaded at another address.
    "norandmaps",
)

BOOT_MODULES = (
    "virtio_ring",
    "virtio",
    "virtio_pci_legacy_dev",
    "virtio_pci_modern_dev",
    "virtio_pci",
    "netfs",
    "fscache",
    "9pnet",
    "9pnet_virtio",
    "9p",
    "overlay",
)
"""What reaches the root file system, in the order of their needs; the rest loads itself."""

_INIT = """#!/bin/busybox sh
b=/bin/busybox
$b mkdir -p /proc /sys /dev /new /host /empty
$b mount -t proc proc /proc
$b mount -t sysfs sys /sys
$b mount -t devtmpfs dev /dev
for m in {modules}; do [ ! -e /$m.ko ] || $b insmod /$m.ko || echo "no module $m"; done
opts=trans=virtio,version=9p2000.L,msize=512000
$b mount -t 9p -o ro,cache=loose,$opts root /host || $b poweroff -f
# Unlike 9p, an overlay remembers directories and missing files. Without an upper layer, it needs
# two lower ones.
$b mount -t overlay -o lowerdir=/host:/empty root /new || $b poweroff -f
for d in /tmp /run /var/lib; do $b mount -t tmpfs tmpfs /new$d; done
$b mkdir -p /new/run/out /new/run/netns
for d in {keep}; do  # what the checkout needs of what tmpfs has just hidden
  [ -e /new$d ] || {{ $b mkdir -p /new$d; $b mount -o bind /host$d /new$d; }}
done
$b mount -t 9p -o $opts out /new/run/out || $b poweroff -f
$b cp $b /new/run/busybox
printf '#!/bin/sh\\nexec %s -d %s "$@"\\n' {modprobe} {root} > /new/run/modprobe
$b chmod +x /new/run/modprobe
echo /run/modprobe > /proc/sys/kernel/modprobe
$b mount -t cgroup2 cgroup /sys/fs/cgroup
for d in proc sys dev; do $b mount -o move /$d /new/$d; done
exec $b switch_root /new /bin/sh /run/out/run.sh
"""

_RUN = """#!/bin/sh
{environment}
cd {directory}
{command} > /run/out/output 2>&1
echo $? > /run/out/status
sync
/run/busybox poweroff -f
"""


class UnavailableError(Exception):
    """This host cannot run the machine; the text says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What the guest's command printed and how it ended; ``status`` None when it did not."""

    status: int | None
    output: str
    console: str
    seconds: float


def prepare(release: str = "") -> Path:
    """Return the directory with the unpacked kernel, fetching it and the emulator when missing.

    ``release`` names another Debian release to take the kernel from.

    Raises:
        UnavailableError: they cannot be had here.
    """
    try:
        done = subprocess.run(
            ["bash", str(PREPARE)],
            capture_output=True,
            text=True,
            check=False,
            timeout=PREPARE_SECONDS,
            env=os.environ | ({"OVERSWARM_KERNEL": release} if release else {}),
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnavailableError(f"{PREPARE.name}: {error}") from error
    if done.returncode:
        raise UnavailableError(f"{PREPARE.name}: {done.stderr.strip().splitlines()[-1:]}")
    return Path(done.stdout.strip().splitlines()[-1])


def _cpio(entries: Iterable[tuple[str, int, bytes]]) -> bytes:
    """Return an initramfs archive (format newc: linux/Documentation/driver-api/early-userspace)."""
    parts: list[bytes] = []
    for number, (name, mode, data) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        raw = name.encode() + b"\0"
        fields = (number, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(raw), 0)
        head = b"070701" + b"".join(b"%08x" % field for field in fields) + raw
        parts += [head, b"\0" * (-len(head) % 4), data, b"\0" * (-len(data) % 4)]
    return b"".join(parts)


def _initramfs(cache: Path, keep: Sequence[Path]) -> bytes:
    busybox = shutil.which("busybox") or "/bin/busybox"
    kernel = next((cache / "root/lib/modules").iterdir())
    found = {path.stem: path for path in kernel.rglob("*.ko") if path.stem in BOOT_MODULES}
    modprobe = shutil.which("modprobe", path=f"{os.environ['PATH']}:/sbin:/usr/sbin")
    init = _INIT.format(
        modules=" ".join(BOOT_MODULES),
        keep=" ".join(shlex.quote(str(path)) for path in keep),
        modprobe=modprobe or "/run/busybox modprobe",
        root=cache / "root",
    )
    entries = [("bin", 0o040755, b""), ("bin/busybox", 0o100755, Path(busybox).read_bytes())]
    entries += [(f"{name}.ko", 0o100644, path.read_bytes()) for name, path in found.items()]
    entries.append(("init", 0o100755, init.encode()))
    return gzip.compress(_cpio(entries), 1)


def run(
    command: Sequence[str],
    *,
    cache: Path,
    share: Path,
    environment: Mapping[str, str] | None = None,
    timeout: float = 600,
    kernel_options: Sequence[str] = (),
    cores: int = 1,
    slow_clock: bool = False,
    count_instructions: bool = False,
    say: Callable[[str], None] | None = None,
) -> Result:
    """Boot, run a command in the checkout, and power off.

    Args:
        command: what to run, as root.
        cache: from :func:`prepare`.
        share: an empty directory; the guest sees it as /run/out and may write to it.
        environment: further variables for the command.
        timeout: seconds without output; then the emulator is killed.
        kernel_options: options for the kernel's command line, which replace defaults of that name.
        cores: more than one only on an idle host. On a busy one, each waits for the others in a
            busy loop.
        slow_clock: only with one core. In real time, the timers of a few idle daemons can take
            nearly all of it.
        count_instructions: only with one core, and instead of ``slow_clock``. The guest's clock
            advances one nanosecond per instruction, whatever the host's load, and its processor
            has AES instructions.
        say: called with what the command prints, while it does.
    """
    for package in PACKAGES:  # the guest cannot write them, and compiles slowly
        compileall.compile_dir(ROOT / package, quiet=2)
    (share / "initramfs").write_bytes(_initramfs(cache, (ROOT, cache, Path(sys.prefix))))
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin",
        "HOME": "/run",
        "PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONUNBUFFERED": "1",
        "SWARM_LAB_TIMEOUT_FACTOR": str(PATIENCE if slow_clock else REAL_TIME_PATIENCE),
        **(environment or {}),
    }
    exports = "\n".join(f"export {key}={shlex.quote(value)}" for key, value in environment.items())
    text = _RUN.format(environment=exports, directory=ROOT, command=shlex.join(command))
    (share / "run.sh").write_text(text, encoding="utf-8")
    console = share / "console"
    processor = ("Westmere", "-icount", "shift=0") if count_instructions else ("Nehalem",)
    given = {option.partition("=")[0] for option in kernel_options}
    defaults = (option for option in KERNEL_OPTIONS if option.partition("=")[0] not in given)
    options = (*defaults, *kernel_options, *(SLOW_CLOCK if slow_clock else ()))
    arguments = [
        *("qemu-system-x86_64", "-nodefaults", "-no-reboot"),
        *("-display", "none", "-monitor", "none"),
        # Not KVM: where tests run, its device is often there and does not work.
        *("-accel", f"tcg,thread={'multi' if cores > 1 else 'single'}", "-cpu", *processor),
        *("-smp", str(cores), "-m", str(MEMORY)),
        *("-serial", f"file:{console}", "-initrd", str(share / "initramfs")),
        *("-kernel", str(next((cache / "root/boot").glob("vmlinuz-*")))),
        *("-append", " ".join(options)),
        *("-fsdev", "local,id=root,path=/,security_model=none,multidevs=remap,readonly=on"),
        *("-device", "virtio-9p-pci,fsdev=root,mount_tag=root"),
        *("-fsdev", f"local,id=out,path={share},security_model=none"),
        *("-device", "virtio-9p-pci,fsdev=out,mount_tag=out"),
    ]
    start = time.monotonic()
    emulator = share / "emulator"
    with (
        emulator.open("wb") as log,
        subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            # Linux shares the CPU between sessions, and each lab daemon has one.
            start_new_session=True,
        ) as process,
    ):
        # An equal share would starve the machine beside a dozen daemons. Not every kernel has this
        # file.
        with contextlib.suppress(OSError):
            Path(f"/proc/{process.pid}/autogroup").write_text("-12", encoding="ascii")
        try:
            _follow(process, share / "output", timeout, say or _mute)
        finally:
            process.kill()
    status = share / "status"
    output = share / "output"
    return Result(
        status=int(status.read_text("ascii")) if status.exists() else None,
        output=output.read_text("utf-8", "replace") if output.exists() else "",
        console=emulator.read_text("utf-8", "replace")
        + (console.read_text("utf-8", "replace") if console.exists() else ""),
        seconds=time.monotonic() - start,
    )


def _mute(_: str) -> None:
    """Say nothing."""


def _follow(
    process: subprocess.Popen[bytes], path: Path, timeout: float, say: Callable[[str], None]
) -> None:
    """Pass on what a file grows by, until the process has ended or been silent for too long."""
    place, ended, deadline = 0, False, time.monotonic() + timeout
    while not ended and time.monotonic() < deadline:
        time.sleep(0.5)
        ended = process.poll() is not None
        if path.exists():
            with path.open(encoding="utf-8", errors="replace") as file:
                file.seek(place)
                if text := file.read():
                    say(text)
                    deadline = time.monotonic() + timeout
                place = file.tell()
