"""Docker's Engine API for the swarm and for the host's own container engine.

A separate process (``python -m swarmctl.engineapi``) serves ``docker.sock``. It handles requests
about the swarm and proxies all others to the host's engine. Start reading at ``routes``, which
lists the requests that are handled here. Each layer imports only those below it:

- ``process`` and ``server`` accept connections. ``remote`` and ``remote_listener`` add TLS,
  ``access`` restricts
  read-only clients, ``page`` serves the web UI, and ``execs`` reports streams that were cut.
- ``handlers`` has one module for each group of routes.
- ``networking`` and ``specs`` have the logic that handlers share.
- ``request`` defines the object that a handler receives.
- ``upstream`` calls our daemon, the managers and the host's engine.
- ``transport`` reads, writes and forwards HTTP.
- ``versions``, ``parameters`` and ``errors`` implement the conventions of Docker's API.
"""
