"""Facts and assessments that the daemons share with the diagnostic commands.

Start with ``facts``, which defines diagnostic queries and their answers. ``flows`` adds recorded
connections, and ``problems`` a problem with its remedy. ``homes``, ``job_health`` and ``writers``
assess services. ``mesh`` has the addresses of the routing mesh, and ``restore`` the advice after
a restore. ``session`` explains why a node is not connected. ``rollout`` is the scheduler's report
on the progress of a service. ``overlaps`` describes networks that share addresses.
``migration`` has the codes of a migration's check, and ``stats`` the resource usage of tasks.
``task_errors`` removes the output of health checks from errors.
"""
