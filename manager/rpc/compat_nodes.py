"""Compatibility with 0.10 and earlier: handles the calls of their nodes."""

from __future__ import annotations

from manager.store import View, log_format
from swarm.api.overswarm.v1 import presence_pb2
from swarm.errors import PreconditionError


def check_can_read_log(view: View, version: str) -> None:
    """Refuse a joining manager whose release lacks a setting that the swarm has used."""
    for release, is_too_old in (
        ("0.1", view.log_format >= log_format.FEATURES_FORMAT),
        ("0.2", view.log_format >= log_format.SCHEDULING_FORMAT),
        ("0.3", view.log_format >= log_format.ALLOWLISTS_FORMAT),
        ("0.4", view.log_format >= log_format.PORT_RANGES_FORMAT),
        ("0.5", view.log_format >= log_format.LEASES_FORMAT),
        ("0.6", view.log_format >= log_format.LEASES_FORMAT),
        ("0.7", view.log_format >= log_format.LOW_VNIS_FORMAT),
        ("0.8", view.log_format >= log_format.LOW_VNIS_FORMAT),
        ("0.9", view.log_format >= log_format.LOW_VNIS_FORMAT),
        ("0.10", view.log_format >= log_format.LOW_VNIS_FORMAT),
    ):
        if is_too_old and version.startswith(f"{release}."):
            raise PreconditionError(
                f"this swarm has used settings that Overswarm {release} does not support, "
                "so its managers need the current release"
            )


class PresenceService:
    """Accepts and ignores the reports of exited tasks, which a node of 0.6 would repeat."""

    async def EndGrace(self, *_: object) -> presence_pb2.EndGraceResponse:
        return presence_pb2.EndGraceResponse()
