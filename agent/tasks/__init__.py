"""Runs the service tasks assigned to this node.

A manager assigns tasks to the node. :class:`TaskRunner` keeps a
:class:`~agent.tasks.task.ServiceTask` for each, and runs the task's command or image as a
container on the task's networks and reports its states::

    ACCEPTED -> PREPARING -> READY -> STARTING -> RUNNING -> COMPLETE | FAILED | SHUTDOWN
        `----------`----> REJECTED

Start with ``lifecycle``. Its steps are in ``starting``, ``resuming``, ``serving``, ``stopping`` and
``guards``, and ``task`` holds the state that they share.

- ``runner``: keeps one ``ServiceTask`` for each assigned task.
- ``backlog``: resumes the running tasks of an earlier agent one after another.
- ``phase``: the phases of the lifecycle, and the transitions between them.
- ``reporter``: sends a task's status to the managers.
- ``backend``: announces, drains and withdraws a task.
- ``stop_signal``: gives a task one stop signal, even across restarts of the daemon.
- ``timing``: the timeouts of the lifecycle.
- ``status``: the messages and errors of a task's status.
- ``container``: the interface between a task and its container. ``process`` implements it for host
  commands (:mod:`agent.runtime`), and ``image`` with ``engine_container`` for Docker and Podman.
- ``host``: the resources that all image tasks share.
- ``adoption``: takes over containers from ``swarm migrate`` or an earlier agent.
- ``silence``: decides what a silent engine means for a task, from the facts of ``silence_watch``.
- ``outage``: tells the managers when the engine has been down for long.
- ``neighbours``, ``start_limiter``: which tasks wait for each other, and how many start at once.
- ``other_writers``: keeps a task from starting beside another project's writer of its data.
- ``restart``: keeps a task alive across ``docker restart``.
- ``image_spec``: builds the engine's container configuration.
- ``anonymous_volumes``: passes a replica's anonymous volumes on from its ``predecessors``.
- ``wiring``, ``podman_wiring``: connect the container to its networks.
- ``kept_files``: passes a container's files on after a stop or in a restart.
- ``secrets``: writes secrets and configs to files. ``file_owners`` finds who must read them.
- ``spec``, ``endpoints``, ``names``: a task's command, ports, load balancing options and names.
- ``logs``, ``engine_logs``: provide the output for ``service logs``.
- ``exec``, ``engine_exec``, ``exec_output``: run the commands of ``service exec``.
- ``one_off``, ``one_off_image``: the containers of ``service run``, which wait for their client.
- ``devices``: the devices and privileges that this node offers.
- ``startup``, ``listening``: detect when a task is ready for connections.
- ``own_names``: lets a health check call its own task by name.

Containers are labelled with the id of their task, so a restarted agent finds running tasks.

More: ``docs/services/services.md``.
"""
