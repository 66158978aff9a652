"""The built-in scheduler: keeps the tasks of services running, spread over the nodes.

It runs on the leading manager. All its persistent state is in the store, so a new leader continues where the old one
stopped. Services and clusters with the label ``overswarm.scheduler`` are left to external schedulers, which use the
gRPC API (``manager.rpc.scheduler``).

- ``scheduler``: the loop, and the only module with I/O; ``executor`` writes its plans into transactions;
- ``planner``: which slots a service has, and what happens to each; ``plan`` and ``slots`` are its data;
- ``restarts``, ``updates``: restart policies and rolling updates; ``rebalance``: which slots to move;
- ``runs``: the runs of a scheduled job; ``drain``: what a drain would do;
- ``clock_steps``: corrects stored times after the clock was set back;
- ``starts``: when a task may start; ``volumes``: why it waits for its data;
- ``nodes``, ``capacity``: which node gets a task, and why none does.

``docs/reference/scheduler.md`` states the rules.
"""

from manager.scheduler.scheduler import Scheduler

__all__ = ["Scheduler"]
