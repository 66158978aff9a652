"""Process-level utilities for the daemons and the command line.

The modules are independent of each other.

- ``log`` configures logging.
- ``notify`` reports readiness to systemd or to the agent.
- ``name`` sets the name that ``ps`` shows.
- ``footprint`` reduces memory use.
- ``stream_garbage`` frees the memory of streams that have ended.
- ``daemon_socket`` locates the local daemon's socket.
- ``user`` names the person who runs a command.
"""
