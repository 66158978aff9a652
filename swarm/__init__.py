"""The library under the manager, the agent and the ``swarm`` command.

- ``model``: the cluster's objects (nodes, networks, tasks, ...) as dataclasses; ``errors``; ``contract``: shared constants.
- ``api``: code generated from ``proto/``, and the conversion between it and the model.
- ``client``: a gRPC client of the local daemon.
- ``scheduler``: the library for external schedulers.
- ``identity``: node ids, join tokens and certificates.
- ``net``: TLS connections.
- ``docker``: Docker's JSON, its templates, and a client for container engines.
- ``linux``: network namespaces, netlink, nftables and the like.
- ``facts``: what a node reports to the diagnostic commands.
- ``backoff``, ``lookup``, ``files``, ``ip``, ``log``: small helpers.
- ``aliases``: deprecated import paths.

``manager``, ``agent`` and ``swarmctl`` import this package, which imports none of them.
"""

from swarm import aliases

aliases.install()
