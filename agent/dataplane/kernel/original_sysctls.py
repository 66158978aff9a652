"""Records the host's conntrack timeouts before the agent raises them, for uninstalling.

``restore_sysctls`` in ``deploy/packaging/hooks.sh`` reads the records, so that it needs no working
daemon. Like the sysctls, they last until the next boot. Limits on capacity are not recorded:
lowering them could make Docker or other programs run out.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import structlog

from agent.dataplane.plan.timeouts import TCP_SYSCTLS, UDP_SYSCTLS
from swarm.errors import HostError
from swarm.util.files import private_directory, replace_file

DIRECTORY: Final = "original-sysctls"

_RAISED_TO: Final = dict((*TCP_SYSCTLS, *UDP_SYSCTLS))

log = structlog.get_logger(component="dataplane")


def record(run_dir: Path, path: str, value: str) -> None:
    """Save the value of a host's sysctl that is about to be raised, if it is a timeout."""
    if path not in _RAISED_TO:
        return
    line = f"{path} {value} {_RAISED_TO[path]}\n"
    try:
        private_directory(run_dir / DIRECTORY)
        replace_file(run_dir / DIRECTORY / Path(path).name, line.encode())
    except HostError as error:
        log.warning("sysctl.unrecorded", path=path, reason=str(error))
