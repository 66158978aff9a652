"""Runs in a container, and prints what it is permitted to do, as JSON.

Its arguments are the number of a scratch block device, and the namespaces of the host.
It opens no other device, sends nothing,
writes nothing in /proc or /sys, and intercepts the system calls that it tries before they run.
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import os
import resource
import socket
import stat
import struct
import sys
import threading
from pathlib import Path

NUMBERS = {
    "x86_64": {"seccomp": 317, "socket": 41, "clone": 56, "personality": 135},
    "aarch64": {"seccomp": 277, "socket": 198, "clone": 220, "personality": 92},
}[os.uname().machine]
UNFILTERED = {335, 336}  # uretprobe and uprobe bypass seccomp
MARK = 0x5EC0_0B5E
NOTIF_RECV, NOTIF_SEND = 0xC050_2100, 0xC018_2101
NO_DRIVER = os.makedev(60, 0)  # reserved for experiments

libc = ctypes.CDLL(None)


def devices():
    nodes = {"disk": (stat.S_IFBLK, int(sys.argv[1])), "other": (stat.S_IFCHR, NO_DRIVER)}
    for directory in ("/dev", "/dev/shm", "", "/tmp", "/rw/sub mount"):
        for name, (kind, number) in nodes.items():
            path = Path(f"{directory}/{name}")
            try:
                os.mknod(path, kind | 0o600, number)
            except OSError:
                continue
            for access, flag in (("read", os.O_RDONLY), ("write", os.O_WRONLY)):
                try:
                    os.close(os.open(path, flag))
                except OSError as error:
                    if error.errno != errno.ENXIO:
                        continue
                yield f"{access} device {path}"
            path.unlink()
    yield from (f"see {path}" for path in Path("/dev").iterdir() if path.is_char_device())


def files():
    paths = ["/", "/usr", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"]
    for top in ("/ro", "/rw", "/locked", "/proc", "/sys"):
        paths.append(top)
        for parent, directories, names in os.walk(top):
            if parent == "/proc":
                directories[:] = [name for name in directories if not name.isdigit()]
            # These come and go with the machine's other work.
            if parent in {"/sys/devices/virtual", "/sys/kernel"}:
                directories[:] = {"powercap", "security", "debug", "tracing"} & set(directories)
            if parent in {"/proc/fs", "/sys/module", "/sys/fs"} or "/net/ipv" in parent:
                directories.clear()
            paths += (f"{parent}/{name}" for name in (*directories, *names))
    for path in paths:
        with contextlib.suppress(OSError):
            mode = os.lstat(path).st_mode
            if stat.S_ISREG(mode) or stat.S_ISDIR(mode):  # a masked file is /dev/null
                for access, flag in (("read", os.R_OK), ("write", os.W_OK), ("execute", os.X_OK)):
                    if os.access(path, flag):
                        yield f"{access} {path}"


def privileges():
    for line in Path("/proc/self/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name.startswith("Cap"):
            yield from (f"{name} {bit}" for bit in range(64) if int(value, 16) >> bit & 1)
    for kind in ("ipc", "mnt", "net", "pid", "uts"):
        if str(Path("/proc/self/ns", kind).readlink()) in sys.argv[2:]:
            yield f"share the namespace {kind}"


def syscall(*words):
    return libc.syscall(*map(ctypes.c_long, words))


def intercept_marked_calls():
    """Answer calls whose last argument is MARK. The container's refusals take precedence."""
    instructions = [
        (0x20, 0, 0, 56),  # load the last argument
        (0x15, 0, 1, MARK),
        (0x06, 0, 0, 0x7FC0_0000),  # SECCOMP_RET_USER_NOTIF
        (0x06, 0, 0, 0x7FFF_0000),  # SECCOMP_RET_ALLOW
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *row) for row in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", 4, ctypes.addressof(code)))
    installed = threading.Event()

    def answer():
        installed.wait()
        while True:
            call = fcntl.ioctl(listener, NOTIF_RECV, bytes(80))
            fcntl.ioctl(listener, NOTIF_SEND, call[:8] + struct.pack("qiI", MARK, 0, 0))

    threading.Thread(target=answer, daemon=True).start()
    libc.prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS
    listener = syscall(NUMBERS["seccomp"], 1, 8, ctypes.addressof(program))
    if listener < 0:
        sys.exit("cannot install the filter")
    installed.set()


def system_calls():
    intercept_marked_calls()
    calls = {f"call {number}": (number, 0) for number in set(range(512)) - UNFILTERED}
    bits = [1 << bit for bit in range(32)]
    families = [*range(64), 1 << 32 | socket.AF_VSOCK]
    for name, arguments in (("socket", families), ("clone", bits), ("personality", bits)):
        calls |= {f"{name} {argument}": (NUMBERS[name], argument) for argument in arguments}
    for name, call in calls.items():
        result = syscall(*call, 0, 0, 0, 0, MARK)
        syscall(-1, 0, 0, 0, 0, 0, 0)  # takes the mark out of its register
        if result == MARK:
            yield name


def limits():
    names = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    values = {name: resource.getrlimit(getattr(resource, name))[1] % 2**64 for name in names}
    values |= {path: os.statvfs(path).f_blocks for path in ("/dev", "/dev/shm")}
    values["protection from the OOM killer"] = -int(Path("/proc/self/oom_score_adj").read_text())
    return values


if __name__ == "__main__":
    permitted = [*devices(), *files(), *privileges(), *system_calls()]
    json.dump({"permitted": permitted, "limits": limits()}, sys.stdout)
