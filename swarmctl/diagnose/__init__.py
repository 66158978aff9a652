"""Diagnoses cluster faults for ``swarm trace``, ``swarm doctor`` and ``swarm connectivity``.

Each node answers queries about its own part of the network (:mod:`~swarm.reports.facts`). Managers
relay the queries, so a command on a worker can examine only that worker. Functions named
``judge_*`` do no I/O and turn the answers into results. Start with ``check``, which defines a
result, and then read the module of one command:

- :mod:`~swarmctl.diagnose.trace` finds the first failing hop between two containers, using the
  package ``paths``.
- :mod:`~swarmctl.diagnose.doctor` reports problems and their remedies. The package ``local``
  checks this host, ``health`` the cluster, and ``probes`` the services, with test packets.
  ``bundle`` writes an archive for bug reports.
- :mod:`~swarmctl.diagnose.connectivity` tests every pair of nodes. ``workload`` starts the test
  containers, which run ``echo``.

``nodes`` sends the queries, ``validation`` checks the answers, and ``output`` prints the results.
See also ``docs/operations/troubleshoot.md``.
"""
