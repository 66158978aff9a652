"""Advice for commands that users expect at the top level, where ``swarm`` does not have them."""

from __future__ import annotations

from typing import Final

from swarm.contract import SCHEDULER_LABEL


def _for_containers(name: str, *, project: str = "", service: str = "") -> str:
    """List the commands that ``swarm NAME`` may mean. The arguments replace differing names."""
    return (
        f"Use 'swarm compose {project or name}' for a project,"
        f" 'swarm service {service or name}' for a service, 'docker {name}' for a container,"
        f" or 'swarm process {name}' for a container without an image."
    )


ADVICE: Final = {
    "attach": "Use 'docker attach' for a container's terminal,"
    " or 'swarm process attach' to connect a network namespace to a network.",
    "detach": "Use 'swarm process detach' to disconnect a network namespace.",
    "exec": _for_containers("exec"),
    "logs": _for_containers("logs"),
    "ps": _for_containers("ps"),
    "remove": _for_containers("rm", project="down"),
    "rm": _for_containers("rm", project="down"),
    "run": _for_containers("run"),
    "scheduler": "The managers schedule services; to hand one back to them, run"
    f" 'swarm service update --label-rm {SCHEDULER_LABEL} SERVICE'.",
    "stop": _for_containers("stop", service="scale SERVICE=0"),
}
"""What to use in place of each command."""
