"""The library shared by the manager, the agent and the ``swarm`` command.

Start reading at ``model``, which defines the cluster's objects (nodes, networks, tasks, ...).

- ``specs``: typed accessors for the serialized parts of specs.
- ``errors`` and ``contract``: the exceptions and constants that all processes share.
- ``release`` and ``features``: version checks, and the features that a node supports.
- ``settings``: Overswarm's own labels and driver options.
- ``reports``: diagnostic data, such as node facts and recorded flows.
- ``api``: code generated from ``proto/``, and conversion between it and the model.
- ``client``: a gRPC client for the daemon.
- ``scheduler``: the library for external schedulers.
- ``identity``: node IDs, join tokens and certificates.
- ``images``: references to the images that managers store, and their download.
- ``net``: TLS connections.
- ``ssh``: connections to the daemon of another host.
- ``docker``: Docker's JSON and templates, and a client for container engines.
- ``linux``: network namespaces, nftables and system calls.
- ``process``: logging, readiness notifications and memory tuning.
- ``util``: general-purpose helpers.
- ``status_messages``: the facts that statuses record only as text.

``manager``, ``agent`` and ``swarmctl`` import this package, which imports none of them.
"""
