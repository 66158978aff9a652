"""This node's membership in its cluster.

- ``member``: :class:`Member`, for the daemon's lifetime: its state, restarts, changes of role, and leaving.
- ``admission``: init, restore and join. ``addressing``: moves a member to new addresses.
- ``running``: what runs while the node is in a cluster: session, networks, tasks, gossip.
- ``gossiping``: whom gossip contacts first, and what the session and the data plane learn from its members.
- ``cleanup``: removes the kernel objects of a node that leaves while its data plane is down.
- ``manager``, ``manager_client``: the manager process of a manager node, and requests to it.
- ``join``, ``certificate``, ``renewal``: getting a certificate, and keeping it valid.
- ``address``, ``follow``, ``nat``: choosing addresses, following the host's, and detecting NAT.
- ``describe``, ``engine``: what the node reports about itself and its container engine.
- ``settings``, ``state``, ``backup``: the options of init and join, files, and the encryption of backups.
"""
