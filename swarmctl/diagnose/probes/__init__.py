"""Tests with real packets what the users of services rely on, for ``swarm doctor``.

Start with ``rounds``, which repeats these steps for whatever has failed:

1. ``survey`` asks the nodes what their running tasks should offer, and which containers may use it.
2. ``interior`` judges what that shows without a packet, such as a task that is no backend.
3. The ``plan_*`` modules choose the packets, and :mod:`swarmctl.diagnose.paths.follow` sends them.
4. ``verdicts`` judges what has become of them, and ``outbound`` what lies beyond a host.
5. ``retests`` decides which of the earlier problems remain.

``servers`` compares replicas and finds dead servers, and ``queues`` finds hung ones.
``model`` has the types that these share, and ``report`` turns the results into checks.
``docs/reference/doctor.md`` describes the tests for users.
"""
