"""Finds the cgroup controllers that this host lacks, without which resource limits do not work."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path("/")
MOUNT: Final = "sys/fs/cgroup"


class Missing(NamedTuple):
    """What does not work without a controller, and how to get it."""

    text: str
    remedy: str


class _Controller(NamedTuple):
    limits: str
    kernel_option: str


_CONTROLLERS: Final = {
    "memory": _Controller("memory limits", "CONFIG_MEMCG"),
    "cpu": _Controller("CPU limits", "CONFIG_CFS_BANDWIDTH"),
    "pids": _Controller("process limits", "CONFIG_CGROUP_PIDS"),
}


def missing_controllers() -> dict[str, Missing]:
    """Return the missing controllers by name, or nothing if no cgroups are mounted here."""
    available = _available()
    if available is None:
        return {}
    problems = {}
    for name, controller in _CONTROLLERS.items():
        if name not in available:
            text = f"the {name} cgroup is not available, so {controller.limits} do not work"
            problems[name] = Missing(text=text, remedy=_remedy(name))
    return problems


def _available() -> set[str] | None:
    mount = ROOT / MOUNT
    if (mount / "cgroup.controllers").exists():
        return set(_read(mount / "cgroup.controllers").split())
    # Version 1 has a directory for each controller.
    return {tasks.parent.name for tasks in mount.glob("*/cgroup.procs")} or None


def _remedy(name: str) -> str:
    if name == "memory" and "Raspberry Pi" in _read(ROOT / "proc/device-tree/model"):
        # The device tree disables it, and only this kernel's own parameter overrides that.
        is_old_layout = (ROOT / "boot/cmdline.txt").exists()
        is_old_layout &= not (ROOT / "boot/firmware/cmdline.txt").exists()
        path = "/boot/cmdline.txt" if is_old_layout else "/boot/firmware/cmdline.txt"
        return f"append ' cgroup_enable=memory' to the only line of {path}, and reboot"
    for parameter in _read(ROOT / "proc/cmdline").split():
        key, _, names = parameter.partition("=")
        if key == "cgroup_disable" and name in names.split(","):
            return f"remove {parameter} from the kernel's command line, and reboot"
    return (
        f"boot a kernel with {_CONTROLLERS[name].kernel_option}; "
        "in a container, have the outer host delegate that controller"
    )


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
