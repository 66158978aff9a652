"""The web page of ``swarm ui``: a live map of the cluster.

- :mod:`~swarmctl.ui.source` collects the state from the managers and, through them, from the nodes;
  :mod:`~swarmctl.ui.logs` reads the output of tasks.
- :mod:`~swarmctl.ui.state` describes it as JSON, and :mod:`~swarmctl.ui.problems` and :mod:`~swarmctl.ui.history` add what is wrong
  and what has happened. They are pure functions of what was collected.
- :mod:`~swarmctl.ui.findings` presents the findings of ``swarm doctor``.
- :mod:`~swarmctl.ui.service_details` adds task histories, homes and runs.
- :mod:`~swarmctl.ui.graph` adds the connections between services.
- :mod:`~swarmctl.ui.server` serves the page, sends it every change (:mod:`~swarmctl.ui.patch`), and traces paths for it.
- ``static/`` contains the page. It needs no build step.
"""
