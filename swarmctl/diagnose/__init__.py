"""Diagnoses cluster faults for ``swarm trace``, ``swarm doctor`` and ``swarm connectivity``.

Each node answers queries about its own part of the network (:mod:`~swarm.reports.facts`). Managers
relay the queries, so a command on a worker can examine only that worker. Functions named
``judge_*`` do no I/O and turn the answers into results. Start with ``check``, which defines a
result, and then read the module of one command:

- :mod:`~swarmctl.diagnose.trace` finds the first failing hop between two containers. ``names``
  evaluates the two ends, ``path`` and ``encryption`` the hops, and ``policy`` the network policy.
  ``addressing``, ``client_lists`` and ``delivery`` handle targets that are not containers.
- :mod:`~swarmctl.diagnose.doctor` reports problems and their remedies. ``host`` checks this host,
  using ``firewall``, ``interfaces`` and ``netstate``. ``collect`` gathers the ``cluster_facts``.
  ``cluster`` evaluates them, also for the web UI, using ``members``, ``services``, ``subnets`` and
  ``policy_findings``. ``backend_tables`` asks what the nodes announce, and ``backends`` compares
  that with the running tasks. ``bundle`` writes an archive for bug reports.
- :mod:`~swarmctl.diagnose.connectivity` tests every pair of nodes. ``workload`` starts the test
  containers, which run ``echo``.

``foreign`` explains what routers drop for addresses that containers have added, for both of the
first two commands, and ``foreign_paths`` asks the nodes about them.

``nodes`` sends the queries, and ``output`` prints the results. See also
``docs/operations/troubleshoot.md``.
"""
