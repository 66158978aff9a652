"""The manager process, which stores the cluster's state and serves the API on port 2377.

Each package imports only those below it:

- ``process``: starts and stops the manager, and runs the leader's duties;
- ``rpc``: the gRPC server, access rules, forwarding to the leader, and the handlers of all RPCs;
- ``dispatcher`` (node sessions), ``scheduler`` (the built-in scheduler), ``ca`` (certificates,
  root rotation) and ``images`` (image storage);
- ``releases``: the releases of projects, and their locks;
- ``cluster``: operations on networks, services, tasks and nodes; allocation of addresses and ports;
- ``store`` (the objects) and ``raft`` or ``etcd`` (replicate them), connected by the interfaces in
  ``replication``.

``daemon`` is the entry point, ``config`` reads the configuration, and ``clock`` provides the time.
``migrate`` is a separate program that converts the state of a Docker manager.

To follow ``swarm network create`` to the replicated store, read these files in order:

1. ``rpc/server.py`` authorizes the caller. A follower forwards the call to the leader
   (``rpc/forwarding.py``); the leader parses the request and calls the handler.
2. ``rpc/control.py``: ``Control.CreateNetwork`` runs the operation in a transaction.
3. ``cluster/networks.py``: ``create_network`` checks the spec, allocates VNIs and subnets, and adds
   the network to the transaction.
4. ``store/store.py``: ``Store.transact`` proposes the transaction as part of a log entry.
5. ``raft/node.py``: ``RaftNode.propose`` replicates the entry. Then ``store/machine.py`` applies it
   on every manager, and the handler responds.
"""
