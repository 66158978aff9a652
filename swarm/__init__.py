"""The library shared by the manager, the agent and the ``swarm`` command.

- ``model``: the cluster's objects (nodes, networks, tasks, ...) as dataclasses; ``errors``; ``contract``: shared constants.
- ``specs``: typed accessors for specs; ``release``: version checks; ``features``: what a node supports.
- ``balancing``, ``addressing``, ``network_options``, ``policy``: our own labels and driver options; ``flows``: recorded connections.
- ``api``: code generated from ``proto/``, and the conversion between it and the model.
- ``client``: a gRPC client for the local daemon; ``daemon_socket``: the path of its socket.
- ``scheduler``: the library for external schedulers.
- ``identity``: node ids, join tokens and certificates; ``net``: TLS connections.
- ``docker``: Docker's JSON, its templates, and a client for container engines.
- ``linux``: network namespaces, nftables and system calls.
- ``facts``: what a node reports to the diagnostic commands; ``routes``: the subnets that it can reach.
- ``notify``, ``footprint``: readiness notifications and memory use of daemons.
- ``backoff``, ``lookup``, ``files``, ``ip``, ``log``, ``text``, ``untrusted``: small helpers; ``aliases``: old import paths.

``manager``, ``agent`` and ``swarmctl`` import this package, which imports none of them.
"""

from swarm import aliases

aliases.install()
