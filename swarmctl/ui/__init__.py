"""The web page of ``swarm ui``: a live map of the cluster.

- Start with :mod:`~swarmctl.ui.source`, which collects the state from the managers and, through
  them, from the nodes. :mod:`~swarmctl.ui.logs` reads the output of tasks.
- :mod:`~swarmctl.ui.state` converts the state to JSON. :mod:`~swarmctl.ui.problems` adds current
  problems, and :mod:`~swarmctl.ui.history` past events. These modules do no I/O.
- :mod:`~swarmctl.ui.findings` presents the findings of ``swarm doctor``.
- :mod:`~swarmctl.ui.service_details` adds task histories, sticky replicas' nodes and job runs.
- :mod:`~swarmctl.ui.graph` adds the connections between services.
- :mod:`~swarmctl.ui.server` serves the page, sends it every change (:mod:`~swarmctl.ui.patch`), and
  traces paths for it.
- ``static/`` contains the page. It needs no build step.
"""
