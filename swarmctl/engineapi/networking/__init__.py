"""Presents the swarm's networks and the engine's local networks as one set.

Start with ``known_networks``, which tells the two kinds apart, also without a quorum.

- ``new_networks`` waits until the engines have their copies of a network.
- ``added_subnets`` and ``local_subnets`` handle subnets that the engine does not know.
- ``network_filters`` and ``expressions`` evaluate filters.
"""
