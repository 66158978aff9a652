"""The rule for when a task that has exited must wait for its exit code. This does no I/O.

A node sees for itself that a process is gone, but only the engine knows how it has ended. Nodes and
managers both use this rule while that answer is missing.
"""

from __future__ import annotations

from swarm.model import Task, TaskState
from swarm.specs import restart_policy_of


def exit_code_matters(task: Task, state: TaskState, *, is_monitored: bool) -> bool:
    """Return whether anything depends on how a task has ended that was in ``state``.

    If not, it can be replaced at once. It ``is_monitored`` if an update would count its failure.
    """
    policy = restart_policy_of(task.spec)
    may_finish = task.job_iteration is not None or not policy.after_success
    counts_failures = is_monitored or bool(policy.max_attempts)
    has_never_served = state < TaskState.RUNNING  # Its release may be unable to start.
    return may_finish or counts_failures or has_never_served
