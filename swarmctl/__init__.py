"""The clients of the daemon.

- ``cli``: the ``swarm`` command.
- ``engineapi``: the API process, which serves Docker's Engine API.
- ``diagnose``: ``swarm doctor``, ``swarm trace`` and ``swarm connectivity``.
- ``ui``: the web page.
- ``lab``: a cluster on one machine, with a network namespace for each host.

This package imports ``swarm``. It reaches the agent and the managers only through their sockets.
"""
