"""The web page of ``swarm ui``: a live map of the cluster.

- Start with :mod:`~swarmctl.ui.source`, which collects the state from the managers and, through
  them, from the nodes. :mod:`~swarmctl.ui.logs` reads the output of tasks.
- :mod:`~swarmctl.ui.state` converts the state to JSON. :mod:`~swarmctl.ui.problems` adds current
  problems, and :mod:`~swarmctl.ui.history` past events. These modules do no I/O.
- :mod:`~swarmctl.ui.findings` presents the findings of ``swarm doctor``.
- :mod:`~swarmctl.ui.service_details` adds task histories, sticky replicas' nodes and job runs.
- :mod:`~swarmctl.ui.graph` adds the connections between services.
- :mod:`~swarmctl.ui.server` serves the page, sends it every change (:mod:`~swarmctl.ui.patch`), and
  traces paths for it. It has tasks measured (:mod:`swarmctl.stats`) only when the page asks.
- ``static/`` contains the page. It needs no build step.

The page and ``swarm doctor`` derive their findings with the same code. Only the doctor tests its
own host, the TCP ports and foreign addresses, and only the page follows refused connections. A
refusal no longer counts as a problem once a new rule allows it between two services, or its client
or server is removed. VRRP packets that reach other services than their sender's never count.

After checking the secret in the URL, the server redirects to a random path. Its cookie is limited
to that path, so that browsers do not send it to servers on other ports of the same host. Over TLS,
a browser gets read-only access whatever its certificate, because any site that the user visits
could make it use the certificate. ``docs/internals/limits.md`` lists the page's limits.
"""
