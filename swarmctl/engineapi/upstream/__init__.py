"""Clients of the programs behind the API process.

Start with ``daemon``, the typed client of our daemon and the managers. It is built from
``stub_channel`` and ``catalog``. ``host`` calls the host's engine, ``engine_state`` tells whether
it is available, and ``containers`` looks up its containers.
``engine_swarm`` detects an engine in swarm mode, which gets all requests while the daemon is idle.
``membership`` detects that the node has left its swarm.
"""
