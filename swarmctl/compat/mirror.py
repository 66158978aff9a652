"""The deprecated module ``swarm.scheduler.mirror``, replaced by :class:`ClusterState`."""

from __future__ import annotations

from swarm.scheduler import ClusterState


class Mirror(ClusterState):
    """The old name of :class:`ClusterState`."""

    live_nodes = ClusterState.available_nodes
