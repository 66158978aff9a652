"""Asks Compose which project and which services a command means."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import cached_property

from swarm.errors import HostError, NotFoundError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.model import Project


class SelectedProject:
    """The project that some options select. Compose is started only when it is needed."""

    def __init__(self, selection: Selection, host: str | None) -> None:
        self._selection = selection
        self._host = host

    @cached_property
    def name(self) -> str:
        """The project's name. Raises NotFoundError if nothing selects one."""
        if name := self._selection.given_name():
            return name
        if not self._has_file:
            raise NotFoundError(
                "there is no Compose file here or above: name the project with -p, or its file"
                " with -f"
            )
        return str(self._compose.outline()["name"])

    @cached_property
    def file(self) -> Project | None:
        """The selected file with all its profiles. As in Compose, ``-p`` alone selects none."""
        if not self._has_file:
            return None
        return Project(self._compose.outline(all_profiles=True), self._selection.directory())

    def active_services(self) -> list[str]:
        """Return the keys of the file's services that have no profile, or an active one."""
        return self._compose.active_services()

    @cached_property
    def _has_file(self) -> bool:
        selection = self._selection
        if selection.files or os.environ.get("COMPOSE_FILE"):
            return True
        if not selection.project_name and selection.has_default_file():
            return True
        if not selection.may_set_file_variable():
            return False
        here = replace(selection, project_directory=selection.project_directory or ".")
        return self._start(here).has_variable("COMPOSE_FILE")

    @cached_property
    def _compose(self) -> Compose:
        return self._start(self._selection)

    def _start(self, selection: Selection) -> Compose:
        try:
            return Compose(selection, self._host)
        except HostError as error:
            raise HostError(f"{error}; or name the project with -p") from error
