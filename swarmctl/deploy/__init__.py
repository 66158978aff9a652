"""Translates a Compose project into a stack, and plans its deployment.

The input is the output of ``docker compose config``, and the result is SwarmKit's typed specs.
This package does no I/O.
The command that gathers the input and carries out the plan is :mod:`swarmctl.cli.deploy`.

- ``model``: the project, the cluster's state and the resulting stack.
- ``translate``: builds the stack. Start reading here.
- ``keys``: which Compose keys take effect, are ignored, or are refused.
- ``needed_keys``: refuses new keys that cannot take effect, and would give wrong results.
- ``container``, ``lifecycle``, ``resources``, ``mounts``, ``networks``, ``ports``, ``files``,
  ``health``: the parts of a service's spec.
- ``relative_paths``: what bind mounts mean if the project's files are not the server's. It uses
  ``trees``, ``carried_files`` and ``server_directory``.
- ``private_files``: keeps secrets, configs and files that travel as private as their sources.
- ``pull_policy``: whether an image comes from its registry, or from this node.
- ``rebuilds``: whether a built image is the deployed one in all but its digest.
- ``image_volumes``: lists the volumes that only an image declares, for Docker's nodes.
- ``data``, ``host_ties``: find a service's data, and what else it needs from one host.
- ``volume_copies``: chooses among a volume's copies, or refuses to guess.
- ``placement``: keeps services on those nodes.
- ``pins``: the constraints that do so.
- ``ties``, ``colocation``: keep services together that share memory, paths or Docker's socket.
- ``existing_volumes``: handles changed settings of volumes.
- ``seeding``: lets shared volumes get their images' files before a task writes to them.
- ``restarts``: handles services that may be meant to exit.
- ``restrictions``: keeps the allowlists and rules that commands have set. ``restriction_record``
  remembers them for a removed service.
- ``conflicts``, ``port_conflicts``, ``external_volumes``: check the stack against what exists.
- ``move``: plans the move from plain Compose, with ``compose_containers`` and ``move_record``.
- ``changes``, ``plan``: compare the stack with the running services.
- ``releases``: what a deployment records. ``rollback`` turns that into a stack again, and
  ``rollback_data`` keeps it with the present data and secrets.
- ``specs``: reads specs and tasks.
- ``values``: converts durations, choices and templates.
"""
