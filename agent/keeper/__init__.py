"""Keeps sockets open, and takes stop orders, while no daemon runs.

Start reading at ``keeper``. The daemon parks file descriptors in the queue of a unix socket that it
shares with the *keeper* process. The keeper is just a waiting ``shell`` until the daemon stops. It
then runs :mod:`agent.keeper_main`, which serves the sockets (``standby``), restores firewall
rules (``guard``) and passes the sockets to the next daemon (``protocol``).

The keeper also tells the managers which tasks have exited, and stops tasks on their orders.
``orders`` has that logic, and ``order_listener``, ``order_port``, ``order_files`` and
``activation`` connect it to the host.

``kept_socket`` is a shortcut for a single socket that only needs to stay open.

To keep another kind of socket, add it to ``protocol.KINDS``, look for it in
``SocketKeeper.inherited`` at the start, and pass it to ``SocketKeeper.hold``.
"""
