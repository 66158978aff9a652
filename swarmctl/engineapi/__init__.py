"""Docker's Engine API for the swarm and for the host's own container engine.

A separate process (``python -m swarmctl.engineapi``, see ``process``) serves ``docker.sock``. It
handles requests about the swarm and proxies all others to the host's engine. Start reading at
``routes``, which lists the requests that are handled here.

- ``server`` accepts connections, ``connection`` reads their requests one after another, and
  ``carrier`` passes them to the next process. They build on ``exchange``, ``head`` and
  ``streams``.
- ``proxy`` forwards a request to the engine. ``engine_swarm`` sends all of them there while the
  daemon is idle and the engine is in swarm mode.
- ``remote`` adds TLS, ``access`` restricts read-only clients, and ``page`` serves the web UI.
- The handlers are in ``system``, ``swarm``, ``nodes``, ``networks``, ``containers``, ``volumes``,
  ``disk_usage``, ``services``, ``logs``, ``secrets_configs`` and ``events``. They share
  ``request``, ``responses``, ``parameters`` and ``errors``.
- ``service_specs``, ``names``, ``sticky`` and ``policy_warnings`` provide defaults and warnings.
  ``kept_labels`` protects services from tools that send no labels.
  ``compose_warnings`` is for users of Docker Compose beside a deployed project.
  ``traefik_warnings`` is for services behind Traefik.
- ``stats`` adds our interfaces to the statistics of containers.
- ``known_networks`` tells the swarm's networks from the engine's, also without a quorum.
- ``new_networks`` waits until the engines have a network.
- ``versions`` translates requests between the API versions of the client and the engine.
- ``network_filters`` and ``expressions`` evaluate filters.
- ``objects`` builds the JSON of clusters and networks. Other JSON comes from
  :mod:`swarm.docker.convert`.
- ``daemon`` calls our daemon and the managers. ``host`` calls the host's engine.
"""
