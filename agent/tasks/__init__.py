"""Runs the service tasks assigned to this node.

A manager assigns tasks to the node. :class:`TaskRunner` starts a :class:`~agent.tasks.task.ServiceTask` for
each, which runs the task's command or image as a container on the task's networks and reports its states::

    ACCEPTED -> PREPARING -> READY -> STARTING -> RUNNING -> COMPLETE | FAILED | SHUTDOWN
        `----------`----> REJECTED

- ``runner``: one ``ServiceTask`` for each assigned task.
- ``task``: the task lifecycle. ``ServiceTask.run`` reads from top to bottom.
- ``container``: what a task needs of its container. ``process`` provides it for commands (:mod:`agent.runtime`), and
  ``image`` for images, with the host's container engine (``host``).
- ``adoption``: containers that ``swarm migrate`` hands over.
- ``outage``: when a task is lost because that engine does not answer.
- ``restart``: how a task outlives ``docker restart``.
- ``image_spec``: what the engine is asked to create. ``wiring`` and ``podman_wiring`` have it connect the container,
  ``secrets`` writes its files.
- ``spec``, ``endpoints``: the command, names, ports and load balancing options of a task.
- ``logs``: sends output to ``service logs``; ``engine_logs`` parses an engine's.
- ``exec``: runs the commands of ``service exec``; ``engine_exec`` has an engine do that.
- ``devices``: the devices and privileges that this node offers.
- ``health``: the health check of a container.
- ``listening``: whether a command accepts connections; only then is the task announced.

Containers are labelled with the id of their task, so a restarted agent finds running tasks.

More: ``docs/services/services.md``.
"""
