"""Keeps sockets open from one daemon to the next.

The daemon parks them in the queue of a unix socket, which it shares with the *keeper* process
(``keeper``). That is only a shell until the daemon ends. Then it serves the sockets (``standby``)
and passes them to the next daemon (``handover``). ``legacy`` deals with release 0.3.0.

To keep another kind of socket, add it to ``handover.KINDS``, look for it in
``SocketKeeper.inherited`` at the start, and pass it to ``SocketKeeper.hold``.
"""
