"""Loads the command line in an interpreter from which everything that only Linux has is removed.

Usage: ``python without_linux.py MODULE...``. It imports the modules, and prints the help of every
command.
"""

import importlib
import importlib.metadata
import re
import sys
import tomllib
from pathlib import Path

LINUX_NAMES = {
    "os": r"O_(PATH|TMPFILE|DIRECT|NOATIME)|CLONE_.*|MFD_.*|EFD_.*|P_PIDFD|pidfd_open|memfd_create"
    r"|eventfd.*|timerfd.*|.*xattr|sched_[gs]etaffinity|setns|unshare|splice|pipe2|fdatasync"
    r"|posix_fa.*|[gs]etres[ug]id|copy_file_range|getrandom|waitid",
    "socket": r"AF_(NETLINK|PACKET|VSOCK|ALG)|NETLINK_.*|PACKET_.*|SOCK_(NONBLOCK|CLOEXEC)"
    r"|SO_(PEERCRED|PASSCRED|MARK|PRIORITY|BINDTODEVICE|DOMAIN|PROTOCOL)|SCM_CREDENTIALS"
    r"|MSG_(ERRQUEUE|MORE|CMSG_CLOEXEC)|TCP_(INFO|KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK)"
    r"|IP_TRANSPARENT",
    "select": r"epoll|EPOLL.*|POLLRDHUP",
    "signal": r"SIG(PWR|RTMIN|RTMAX|STKFLT)|sigwaitinfo|sigtimedwait|pidfd_send_signal",
    "time": r"CLOCK_(BOOTTIME|TAI)",
    "fcntl": r"F_([GS]ETPIPE_SZ|ADD_SEALS|SEAL_.*)",
    "resource": r"prlimit",
    "errno": r"E(NONET|NOKEY|BADFD|UCLEAN|REMOTEIO|NOMEDIUM|NOTUNIQ)",
}


def linux_packages() -> set[str]:
    """Return the top-level modules of the dependencies that are installed only on Linux."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    modules = set()
    for requirement in project["dependencies"]:
        if "sys_platform == 'linux'" in requirement:
            files = importlib.metadata.files(re.split(r"[<>=;]", requirement)[0])
            modules |= {file.parts[0] for file in files if file.suffix == ".py"}
    return modules


def refuse_kernel_access(event: str, details: tuple) -> None:
    is_file = event in {"open", "os.listdir", "os.scandir"}
    if event == "ctypes.dlopen" or (is_file and str(details[0]).startswith(("/proc", "/sys"))):
        raise RuntimeError(f"only Linux has this: {event} {details[0]}")


def remove_linux() -> None:
    for name in (*linux_packages(), "agent", "manager", "ctypes"):
        sys.modules[name] = None
    for name, pattern in LINUX_NAMES.items():
        module = importlib.import_module(name)
        for attribute in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, attribute)
    sys.addaudithook(refuse_kernel_access)


def print_help(command, context) -> None:
    sys.stdout.write(command.get_help(context))
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        child = command.get_command(context, name)
        print_help(child, child.context_class(child, context, name))


def main() -> None:
    remove_linux()
    for name in sys.argv[1:]:
        importlib.import_module(name)
    from swarmctl.cli.tree import swarm

    print_help(swarm, swarm.context_class(swarm, info_name="swarm"))


if __name__ == "__main__":
    main()
