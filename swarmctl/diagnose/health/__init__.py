"""Evaluates the health of a whole cluster, for the doctor and the web UI.

Start with ``cluster``, which evaluates the ``cluster_facts`` that ``collect`` has gathered. It uses
``members``, ``services``, ``discovery``, ``subnets``, ``hidden_addresses`` and ``policy_findings``.

The doctor also runs ``aliases``, ``images``, ``proxies``, ``unencrypted``, ``other_hosts`` and
``backend_tables``. The last asks what the nodes announce, and ``backends`` compares that with the
running tasks.
"""
