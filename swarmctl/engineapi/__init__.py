"""Docker's Engine API for the swarm, and for the host's own container engine.

A process of its own (``python -m swarmctl.engineapi``) serves ``docker.sock``. It answers what concerns the swarm, and passes
everything else on to the engine of the host.

- ``routes``: which requests are answered here. Their handlers are in ``system``, ``swarm``, ``nodes``, ``networks`` and
  ``services``; ``request`` has what they share.
- ``convert``, ``forms``, ``objects``: SwarmKit's messages as Docker's JSON, and back.
- ``daemon``: calls of our daemon, and through it of the managers; ``errors`` has dockerd's texts for refusals.
- ``host``, ``client``: the host's engine.
- ``server``, ``connection``: a connection carries one request, which goes to a handler or, byte for byte, to the engine.
"""
