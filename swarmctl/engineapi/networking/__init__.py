"""Presents the swarm's networks and the engine's local networks as one set.

Start with ``references``, which finds the network that a client means.

- ``known_networks`` lists the swarm's networks, also without a quorum.
- ``attachments`` asks the managers whether a container may join a network.
- ``new_networks`` waits until the engines have their copies of a network.
- ``added_subnets`` and ``local_subnets`` handle subnets that the engine does not know.
- ``plugin_networks`` refuses networks that only seem to span the swarm.
- ``network_filters`` and ``expressions`` evaluate filters.
"""
