"""Finds out why a cluster does not work: ``swarm trace``, ``swarm doctor`` and ``swarm connectivity``.

Each node answers questions about its own part of the network (:mod:`~swarm.facts`). A manager passes the
questions on, so only users of a manager get answers about other nodes. Pure functions judge the answers:

- :mod:`~swarmctl.diagnose.trace`: the hops between two containers, and the first one that fails.
- :mod:`~swarmctl.diagnose.doctor`: what is wrong with a host and its cluster, and how to fix it.
- :mod:`~swarmctl.diagnose.connectivity`: which nodes can reach which.

See ``docs/troubleshoot.md``.
"""
