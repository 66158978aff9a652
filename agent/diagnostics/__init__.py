"""Answers questions about this node's part of the network, for ``swarm trace``, ``doctor``, ``connectivity`` and ``flows``.

The questions come from the daemon's socket, or from other nodes through a manager (:mod:`~agent.diagnostics.listener`).
``diagnostics.proto`` documents them.

- ``answers`` handles the questions.
- ``connections`` tests reachability with real packets, and ``listeners`` lists a container's listening sockets.
- ``disks`` measures the container engine's file systems.
- ``outdated_rules`` finds firewall rules that were written for an earlier release.
- ``kernel`` tests kernel features in a separate process.
"""
