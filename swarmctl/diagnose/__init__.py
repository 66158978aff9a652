"""Finds out why a cluster does not work: ``swarm trace``, ``swarm doctor`` and ``swarm connectivity``.

Each node answers questions about its own part of the network (:mod:`~swarm.reports.facts`). A manager passes the
questions on, so only users of a manager get answers about other nodes. Pure functions evaluate the answers:

- :mod:`~swarmctl.diagnose.trace`: the hops between two containers, and the first one that fails. ``names`` evaluates
  the two ends, ``path`` the hops, and ``policy`` the rules. ``addressing`` and ``delivery`` explain addresses that are
  no container's own.
- :mod:`~swarmctl.diagnose.doctor`: what is wrong with a host and its cluster, and how to fix it. The checks are in
  ``host`` (with ``netstate``) and ``cluster`` (with ``members``, ``services`` and ``policy_findings``), which judges
  the ``cluster_facts`` from ``collect`` for the web page too; ``bundle`` writes an archive for bug reports.
- :mod:`~swarmctl.diagnose.connectivity`: which nodes can reach which. ``workload`` starts the test containers, which
  run ``echo``.

``nodes`` queries the nodes, ``check`` defines a result, and ``output`` prints results.

See ``docs/operations/troubleshoot.md``.
"""
