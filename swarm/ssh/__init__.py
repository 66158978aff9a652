"""Reaches the daemon of another host through the system's ``ssh``.

A command finds the remote daemon's sockets in a private directory of its own machine, so that it
needs no remote variant, and can hand them to Docker's client::

    command -- local sockets -- relay -- ssh -- sshd -- swarm serve-ssh -- the daemon's sockets

- ``address``: parses ``ssh://[USER@]HOST[:PORT]``.
- ``session``: the command's side. It starts the relay, once for each process and address.
- ``relay``: the process that owns ``ssh`` and the local sockets. It ends when the command does,
  even if that is killed.
- ``failures``: explains why ``ssh`` has ended.
- ``protocol`` and ``multiplexer``: what the relay and ``swarm serve-ssh`` send to each other.
"""
