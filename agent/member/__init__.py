"""Manages this node's membership in its cluster.

Start with ``member``, then read ``RunningMember.run``, which shows the order of the start.

- ``member``: :class:`Member`, which assembles the parts and resumes a stored membership.
- ``status``, ``waits``: the node's state and problems, and how requests wait for a state.
- ``role``: starts, unlocks and stops the manager, and follows promotions and demotions.
- ``membership``: the state that ends when the node leaves.
- ``admission``: creates, restores or joins a cluster. ``departure`` leaves it.
- ``recovery``: applies the options of ``init --force-new-cluster``.
- ``running``: runs the session, networks, tasks and gossip while the node is in a cluster.
- ``parts``: the components that reach the host, which the simulation replaces.
- ``gossiping``: seeds gossip, and passes its members to the session and the data plane.
- ``restored_manager``, ``restore_notice``: lead nodes to a manager that was restored elsewhere.
- ``live_swarm``, ``last_contact``: keep a restore away from a swarm that is still running.
- ``cleanup``: removes the kernel objects of a node that leaves while its data plane is down.
- ``manager``, ``manager_client``: supervise and call the manager process of a manager node.
- ``join``, ``certificate``, ``renewal``: obtain a certificate and keep it valid.
- ``address``, ``follow``, ``addressing``: choose the node's addresses, track changes on the host,
  and apply them. ``default_address`` reads the engine's default.
- ``nat``: detects NAT that makes the node unreachable.
- ``second_addresses``: finds the peers whose packets come from an address they do not advertise.
- ``describe``, ``engine``: describe the node and its container engine to the managers.
- ``settings``: the options of init and join.
- ``state``, ``backup``: the node's files, and the encryption of backups.
"""
