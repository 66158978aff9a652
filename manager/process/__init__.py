"""Starts and stops a manager.

- ``manager`` starts everything, in order; ``join`` and ``new_swarm`` are for the first start;
- ``log`` opens the log, and ``moving`` exchanges it; ``raft_state`` and ``learners`` are only for Raft;
- ``leadership`` runs the duties of the leader: the dispatcher, ``key_rotation``, ``roles``,
  ``task_reaper`` and the rotation of the root CA. They are listed in ``Manager._serve``;
- ``autolock`` encrypts the manager's files;
- ``garbage`` keeps Python's garbage collector from delaying Raft.
"""
