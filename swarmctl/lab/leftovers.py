"""Finds files, mounts and processes that remain after a lab has been removed."""

from __future__ import annotations

from pathlib import Path

from swarmctl.lab.processes import HOST_VARIABLE, belongs_to_lab
from swarmctl.lab.state import LabState


def find_leftovers(name: str) -> list[str]:
    """Return the files, mounts and processes of a lab, one line each."""
    lab = LabState(name)
    netns = lab.underlay_netns.parent
    paths = [*netns.glob(f"{name}-*"), lab.run_root, lab.state_root]
    leftovers = [f"file {path}" for path in paths if path.exists()]
    prefixes = (f"{netns / name}-", f"{lab.run_root}/", f"{lab.state_root}/")
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mount = line.split()[4]
        if mount.startswith(prefixes):
            leftovers.append(f"mount {mount}")
    variable = f"{HOST_VARIABLE}={name}".encode()
    directory = f"{lab.run_root}/".encode()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if belongs_to_lab(process, variable, directory):
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ")
                leftovers.append(f"process {process.name} {command.decode(errors='replace')[:80]}")
        except OSError:  # the process has exited
            continue
    return leftovers
