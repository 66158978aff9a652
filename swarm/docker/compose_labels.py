"""Reads the labels that Docker Compose puts on its containers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from swarm.contract import PROJECT_LABEL, TASK_LABEL

SERVICE_LABEL: Final = "com.docker.compose.service"
NUMBER_LABEL: Final = "com.docker.compose.container-number"


def compose_project(labels: Mapping[str, str]) -> str:
    """Return the project for which Compose has created a container, or an empty string.

    The project's label alone proves nothing: images that Compose has built carry it.
    """
    is_from_compose = "com.docker.compose.config-hash" in labels and TASK_LABEL not in labels
    return labels.get(PROJECT_LABEL, "") if is_from_compose else ""


def is_one_off(labels: Mapping[str, str]) -> bool:
    """Return whether a container is from ``docker compose run``."""
    return labels.get("com.docker.compose.oneoff", "").lower() == "true"
