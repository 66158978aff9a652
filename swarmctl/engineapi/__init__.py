"""Docker's Engine API for the swarm and for the host's own container engine.

A separate process (``python -m swarmctl.engineapi``, see ``process``) serves ``docker.sock``. It handles requests about the
swarm, and proxies all others to the host's engine.

- ``server``, ``connection``: each connection carries one request, which goes to a handler or, byte for byte, to the engine.
- ``remote``, ``access``, ``page``: the same over TLS, the permissions of read-only certificates, and the web page.
- ``routes`` lists the requests that are handled here. The handlers are in ``system``, ``swarm``, ``nodes``, ``networks``,
  ``containers``, ``volumes``, ``disk_usage``, ``services``, ``logs``, ``secrets_configs`` and ``events``; ``request``
  and ``parameters`` have what they share.
- ``versions`` keeps the meaning of a request if the engine has another API version than the client.
- ``head`` parses the head of a request, and ``expressions`` matches clients' regular expressions.
- ``objects``, ``network_filters``, ``names``: the JSON of clusters and networks, filters, and generated service names.
  All other JSON comes from :mod:`swarm.docker.convert`.
- ``daemon`` calls our daemon, and through it the managers; ``host`` calls the host's engine; ``errors`` has dockerd's errors.
"""
