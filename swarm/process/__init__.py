"""Process-level utilities for the daemons and the command line.

The modules are independent of each other.

- ``log`` configures logging.
- ``notify`` reports readiness to systemd or to the agent.
- ``footprint`` reduces memory use.
- ``daemon_socket`` locates the local daemon's socket.
"""
