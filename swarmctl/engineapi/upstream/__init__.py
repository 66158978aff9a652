"""Clients of the programs behind the API process.

Start with ``daemon``, which calls our daemon and the managers. ``host`` calls the host's engine.
``engine_swarm`` detects an engine in swarm mode, which gets all requests while the daemon is idle.
"""
