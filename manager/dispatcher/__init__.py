"""The dispatcher: tells each node what to run, and learns whether the node is alive.

:class:`~manager.dispatcher.dispatcher.Dispatcher` runs on the leader. Each node opens two streams:
its session, with the managers, keys and root CA, and its assignments, with its tasks. When
leadership ends, all streams end and the nodes find the new leader.

``sessions`` (heartbeats and deadlines) and ``assignments`` (what to send a node, in which order)
have no I/O and no clock. ``admission`` limits how many sessions are opened at once.
"""
