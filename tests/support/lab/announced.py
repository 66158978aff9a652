"""Compares what the nodes of a lab announce with the containers of their engines."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

from swarm.api import codec
from swarm.errors import HostError
from swarm.linux import libc
from swarm.reports.facts import AnnouncementFacts, AnnouncementsQuestion, Facts, Question
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import DockerEngine


def table(lab: Lab, host: str) -> tuple[AnnouncementFacts, ...]:
    """Return the tasks in a node's load balancer and DNS."""
    question = Question(announcements=AnnouncementsQuestion(remote=True))
    with lab.client(host) as client:
        answer = client.local.Diagnose(codec.encode(question), timeout=60)
    return codec.decode(Facts, answer).announcements


def task_processes(engine: DockerEngine) -> dict[str, Path]:
    """Return the ``/proc`` directories of an engine's running tasks, by container name."""
    names = engine.docker("ps", "--format={{.Names}}", "--filter=label=com.docker.swarm.task.id")
    found = {}
    for name in names.split():
        with suppress(HostError):  # it has just been removed
            found[name] = engine.process_directory(name)
    return {name: process for name, process in found.items() if process.exists()}


def kill(process: Path) -> None:
    """Kill a container behind its engine's back, unless it has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        directory = os.open(process, os.O_RDONLY | os.O_DIRECTORY)
        try:
            libc.pidfd_send_signal(directory, signal.SIGKILL)
        finally:
            os.close(directory)
