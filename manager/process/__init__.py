"""Starts, runs and stops a manager process. Start reading in ``manager``.

- ``manager`` starts everything, in order; ``join``, ``new_swarm`` and ``from_backup`` are for the
  first start; ``components`` lists the parts that its creator may replace;
- ``trial_restore`` restores a backup in memory, in a process of its own;
- ``front`` accepts the connections of port 2377 in a process of its own, and relays them to the
  gRPC ``sockets``;
- ``log`` opens the log, and ``log_migration`` moves it between Raft and etcd; ``raft_state``,
  ``raft_links`` and ``learners`` are only for Raft;
- ``leadership`` runs the duties of the leader: the dispatcher, the scheduler, ``key_rotation``,
  ``roles``, ``task_reaper`` and the rotation of the root CA. See ``Manager._leader_duties``;
- ``watchdog`` makes a leader hand over if its duties make no progress;
- ``autolock`` encrypts the manager's files;
- ``gc_tuning`` keeps Python's garbage collector from delaying Raft.
"""
