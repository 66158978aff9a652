"""The daemon's clients: the command line, the Docker API process, the web UI and the lab.

- ``cli``: the ``swarm`` command. Start reading here.
- ``engineapi``: the API process, which serves Docker's Engine API.
- ``deploy``: translates Compose projects for ``swarm deploy``.
- ``exposure``: finds the ports that a host keeps private under Compose.
- ``diagnose``: ``swarm doctor``, ``swarm trace`` and ``swarm connectivity``.
- ``migrate``: ``swarm migrate``, which takes over a Docker swarm.
- ``stack_files``: keeps the host addresses of ports for ``swarm stack deploy``.
- ``policy``: the checks of ``swarm policy check``.
- ``flows``: connection records and suggested policy rules.
- ``stats``: collects the resource usage of tasks.
- ``images``: pushes images to the managers.
- ``ui``: the web page.
- ``lab``: a cluster on one machine, with a network namespace for each host.
- ``warnings``: warnings about specs, for the command line and the API process.
- ``docker_snap``: detects Docker's snap, which cannot use our socket.
- ``text``: helpers for user-facing text.

This package imports ``swarm``. It reaches the agent and the managers only through their sockets.
"""
