"""Simulates the built-in scheduler and the task reaper on a real store, in virtual time.

- ``simulated_swarm``: the store, its leader, and the passing of time; ``agents``: the nodes and
  their containers.
- ``services``: the specs that users deploy; ``scenario``: what users and faults do for a seed.
- ``dispatched``: adds the real dispatcher, for the tests of its deadlines.
- ``queries``: helpers for the tests of single rules.
- ``checks``: the rules, checked after every commit. They do not read the scheduler's own state.
- ``moves``, ``exits``: the rules for drains and rebalancing, and for late exit codes.
- ``reports``: adds the rules for the scheduler's reports.
- ``versions``: the rules for failed updates, and for the old version that they leave.
- ``waits``: liveness, which is that every wait has a reason and an end.
"""
