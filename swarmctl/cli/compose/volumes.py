"""Lists a project's volumes on all nodes, and has the nodes remove them."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from swarm.api import codec
from swarm.api.overswarm.v1 import projects_pb2 as pb
from swarm.api.overswarm.v1.volumes_pb2 import VolumeRemoval
from swarm.errors import SwarmError
from swarm.reports.facts import Question
from swarm.reports.volumes import (
    MAX_REMOVED,
    ProjectVolume,
    ProjectVolumesQuestion,
    RemainingVolume,
)
from swarmctl.cli.compose.deployed import DeployedProject
from swarmctl.cli.printing.output import print_list, print_warning
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.project_volumes import VolumeChoice
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.text import printable


class Volumes:
    """The volumes of a project. Creating this asks the nodes for them."""

    def __init__(self, project: DeployedProject, choice: VolumeChoice) -> None:
        self._project = project
        self._choice = choice
        self._client = project.client
        self._nodes = Nodes(self._client)
        self._answers = self._ask()

    def print(self) -> bool:
        """Print the volumes with their nodes, and return whether any is going to be removed."""
        rows = []
        for answer in self._answers:
            for volume in filter(self._choice.concerns, answer.facts.project_volumes):
                reason = self._choice.why_kept(volume)
                action = f"keep: {reason}" if reason else "remove"
                rows.append({"Name": volume.name, "Node": answer.node, "Action": action})
            if answer.error and self._choice.may_have_volumes:
                print_warning(f"the volumes on {answer.node} are unknown: {_why(answer)}")
        if rows:
            rows.sort(key=lambda row: row["Name"])
            print_list(rows, {"Name": "VOLUME", "Node": "NODE", "Action": "ACTION"}, form="table")
        return any(map(self._doomed, self._answers))

    def remove(self, deadline: float) -> list[str]:
        """Remove the listed volumes, and forget the homes. Return a line for all that remains.

        The containers of removed tasks are awaited until ``deadline``, on the monotonic clock.
        """
        reasons = self._remove_listed(deadline)
        earlier = {answer.node_id: answer for answer in self._answers}
        remaining: dict[str, list[str]] = {}
        found: list[ProjectVolume] = []
        for answer in self._ask():
            found += answer.facts.project_volumes
            lines = []
            for name in self._doomed(answer):
                reason = reasons.get((answer.node_id, name), "it was not in the list")
                lines.append(f"volume {name} on {answer.node}: {reason}")
            if answer.error and self._choice.may_have_volumes:
                known = self._doomed(earlier.get(answer.node_id, answer))
                suspects = ", ".join(known) or self._suspects()
                lines.append(f"volumes on {answer.node} ({suspects}): {_why(answer)}")
            if lines:
                remaining[answer.node_id] = lines
        with_homes = {home.service for home in self._client.cluster().slot_homes}
        services = sorted(self._choice.homeless(with_homes, found))
        request = pb.ForgetHomesRequest(services=services, kept_node_ids=remaining)
        self._client.projects.ForgetHomes(request)
        return [line for lines in remaining.values() for line in lines]

    def _suspects(self) -> str:
        """Describe the volumes that a silent node may have."""
        names = ", ".join(self._choice.own_names)
        if self._choice.removed:
            return names
        return f"{names} and any anonymous ones" if names else "any"

    def _remove_listed(self, deadline: float) -> dict[tuple[str, str], str]:
        """Return why volumes remain, by node ID and name."""
        reasons: dict[tuple[str, str], str] = {}
        pending = [(answer, self._doomed(answer)) for answer in self._answers]
        while True:
            for answer, names in pending:
                remaining = self._remove_on(answer, names)
                names.clear()
                for volume in remaining:
                    name, reason = volume.name, volume.reason
                    is_held = self._choice.is_held_briefly(volume)
                    if is_held:
                        names.append(name)
                    if is_held and (answer.node_id, name) not in reasons:
                        line = f"volume {name} on {answer.node}: waiting, because {reason}"
                        click.echo(printable(line), err=True)
                    reasons[answer.node_id, name] = reason + " (--wait-timeout)" * is_held
            if time.monotonic() >= deadline or not any(names for _, names in pending):
                return reasons
            time.sleep(POLL_INTERVAL)

    def _remove_on(self, answer: Answer, doomed: Sequence[str]) -> list[RemainingVolume]:
        """Remove volumes from a node, and return those that remain."""
        remaining = []
        for start in range(0, len(doomed), MAX_REMOVED):
            names = doomed[start : start + MAX_REMOVED]
            removal = VolumeRemoval(project=self._project.name, names=names)
            request = pb.RemoveVolumesRequest(node_id=answer.node_id, removal=removal)
            self._project.lock.check()
            try:
                response = self._client.projects.RemoveVolumes(request)
                kept = {it.name: codec.decode(RemainingVolume, it) for it in response.remaining}
            except SwarmError as error:
                kept = {name: RemainingVolume(name=name, reason=str(error)) for name in names}
            for name in names:
                if name in kept:
                    remaining.append(kept[name])
                else:
                    click.echo(printable(f"volume {name} on {answer.node}: removed"), err=True)
        return remaining

    def _ask(self) -> list[Answer]:
        names = tuple(sorted(self._choice.names))
        question = ProjectVolumesQuestion(project=self._project.name, names=names)
        answers = self._nodes.ask(Question(project_volumes=question))
        return sorted(answers, key=lambda answer: answer.node)

    def _doomed(self, answer: Answer) -> list[str]:
        volumes = filter(self._choice.concerns, answer.facts.project_volumes)
        return sorted(volume.name for volume in volumes if not self._choice.why_kept(volume))


def _why(answer: Answer) -> str:
    if answer.unasked:
        return f"{answer.error}; use 'docker volume rm' there"
    return f"{answer.error}; run this command again when it is back, or remove the node"
