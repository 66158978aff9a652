"""``swarm deploy``: runs Compose, pins the images, and carries out a plan.

Start reading at ``command``. The translation and the plan are in :mod:`swarmctl.deploy`.
``deployment`` reads a project, and ``rollback`` an earlier release. Both hand a stack to
``change``, which carries it out under the project's ``lock``, and has ``release`` record it.
For a project that plain Compose runs, ``move`` stops its ``old_containers`` around that change.

Before the command changes anything, ``validation`` sends the planned objects to the leader.
:mod:`manager.rpc.plans` applies them with the same functions as real requests, in a transaction
that it then abandons. ``exposure`` refuses the ports that were private under Compose.

Over SSH, each call that waits for another costs a round trip, so independent ones go through
:class:`swarmctl.cli.at_once.AtOnce`. ``tests/lab/test_deploy.py`` counts those that remain.

After the change, the command does not infer the scheduler's decisions from task lists. It asks for
a report (``docs/reference/faults.md``):

1. ``read_rollout`` (:mod:`swarmctl.cli.services.rollouts`) asks the API process, which calls the
   leader.
2. ``Rollouts.ListRollouts`` (:mod:`manager.rpc.rollouts`) reads the store, and reports on each
   service.
3. ``report_rollout`` (:mod:`manager.scheduler.report`) runs the planner and discards its changes.
   The planner is a function of the store, so the report needs no stored state, and cannot disagree
   with the scheduler about restart policies or updates. For a service with hundreds of tasks, this
   would delay heartbeats and requests, so :mod:`manager.cluster.offload` runs such plans and
   reports in a thread, on a copy of the state.
4. ``SlotReporter.planned`` (:mod:`manager.scheduler.slot_report`) turns each planned slot into a
   phase and a wait. The errors of pending tasks and the messages of waiting updates are the texts
   of the same waits.
5. ``Watch.observe`` in ``watch`` decides whether the deployment continues, has succeeded or has
   failed. ``order`` says when each service is submitted, and when its crashes are excused.

Status messages are meant for people: only :mod:`swarm.status_messages` reads facts from them.
"""
