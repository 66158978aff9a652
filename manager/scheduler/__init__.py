"""The built-in scheduler: keeps the tasks of services running, spread over the nodes.

It runs on the leading manager. All its persistent state is in the store, so a new leader continues
where the old one stopped. Services and clusters with the label ``overswarm.scheduler`` are left to
external schedulers, which use the gRPC API (``manager.rpc.scheduler``).

Start with ``scheduler``, then read ``planner``.

- ``scheduler``: the main loop, and the only module with I/O.
- ``planner``: runs the steps of a plan, which are ``replicas`` (which slots a service has),
  ``upkeep`` (restarts and moves), ``handover``, ``rolling`` (updates) and ``starts``.
- ``residency``: decides whether a task may stay on its node.
- ``lingering``: keeps a service available while its node is drained.
- ``context``, ``plan``, ``slots``: the planner's data structures.
- ``executor``: applies plans in store transactions.
- ``restarts``, ``updates``: restart policies and rolling updates.
- ``phases``: how far a slot has come in an update, and what follows from that.
- ``old_version``: detects that an earlier version keeps serving, and why.
- ``handover``, ``deadlock``: decide when a task stops for its replacement.
- ``absent_nodes``, ``returns``: the waits for nodes that are away or have just come back.
- ``lifecycle``: stops, starts and restarts a service on request.
- ``kept_files``: decides which container's files a task gets in a start or restart.
- ``rebalance``: selects slots to move to less busy nodes.
- ``partners``: finds the nodes on which other services have a replica's volumes.
- ``relocation``: judges the moves of sticky and pinned replicas that an operator asks for.
- ``storage_users``: finds the replicas that write to a node's volumes and host paths.
- ``runs``: starts and ends the runs of scheduled jobs.
- ``report``, ``slot_report``: describe a rollout as data, from a plan that is not committed.
- ``drain``: previews the effects of draining a node.
- ``clock_steps``: corrects stored times after the clock was set back.
- ``starts``, ``obstacles``, ``volumes``: decide when a task may start.
- ``violations``: checks the placements of external schedulers against the same rules.
- ``nodes``, ``capacity``: choose the node for a task.

``docs/reference/scheduler.md`` states the rules.
"""

from manager.scheduler.scheduler import Scheduler

__all__ = ["Scheduler"]
