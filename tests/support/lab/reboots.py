"""Reboots the hosts of a lab."""

from __future__ import annotations

import shutil
from collections.abc import Sequence

from swarmctl.lab import hosts, processes
from swarmctl.lab.cluster import Lab


def cut_power(lab: Lab, names: Sequence[str]) -> None:
    """Cut the power of hosts, and start their daemons again. Only their disks stay.

    The caller starts any engines.
    """
    state = lab.state
    for name in names:
        # Otherwise, the engine's containers would be removed.
        state.engine_socket(name).unlink(missing_ok=True)
    for name in names:
        processes.kill_all(state, name)
    for name in names:
        # It has the daemon's state and settings, and by default the engine's data.
        folder = state.state_dir(name).parent
        disk = folder.rename(folder.with_suffix(".disk")) if folder.exists() else None
        hosts.remove_host(state, name)
        hosts.create_host(state, state.require(name))
        if disk:
            shutil.rmtree(folder, ignore_errors=True)
            disk.rename(folder)
    for name in names:
        # As under systemd, the network plugin is there before the engine asks for it.
        if state.require(name).role != "bare":
            lab.start(name)
