"""The dispatcher: sends each node its tasks, and tracks which nodes are alive.

:class:`~manager.dispatcher.dispatcher.Dispatcher` runs on the leader. Each node opens two streams:
its session, with the managers, keys and root CA, and its assignments, with its tasks. When
leadership ends, all streams end and the nodes find the new leader.

Start with ``dispatcher``. It builds on these modules:

- ``sessions``: heartbeats, and the deadlines of each node's presence (:mod:`swarm.presence`).
- ``mass_loss``: detects that most nodes are lost at once.
- ``assignments``: which tasks to send to a node, and in which order.
- ``clones``: detects hosts that use the identity of another node.
- ``task_status``: how reports change a task's status.
- ``live_tasks``: which tasks of impaired and absent nodes should still get traffic.
- ``admission``: limits how many sessions are opened at once.
- ``stop_leases``: how long to wait for a stopped daemon.
- ``keepers``: watches and stops tasks on nodes that have no daemon, through ``keeper_client``.

The first six do no I/O and read no clock.
"""
