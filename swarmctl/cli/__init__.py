"""The ``swarm`` command. Where Docker has the same command, it uses Docker's names, options, columns and exit codes.

- ``main`` runs a command and turns errors into messages and exit codes. ``tree`` maps each command to its module.
- The commands are in ``backup``, ``ca``, ``client_cert``, ``cluster``, ``container``, ``daemon``, ``diagnose``,
  ``endpoint``, ``gossip``, ``lab``, ``migrate``, ``network``, ``node``, ``secrets_configs``, ``service``,
  ``service_logs``, ``settings``, ``stack`` and ``ui``.
- ``views`` has the most common commands, such as ``node ls``. They start without click.
- Commands for nodes, networks, services, secrets, configs and settings use the Docker API (``api``), which needs no large
  library. The others use gRPC (:mod:`swarm.client`, ``lookup``). ``retry`` repeats an update after a version conflict.
- ``service_flags`` maps the options of ``service create`` and ``update`` (``service_edit``) to the fields of a spec,
  ``service_spec`` applies them, and ``service_wait`` waits for the result.
- ``options``, ``inputs``, ``ports``, ``mounts`` and ``service_values`` parse arguments, ``completion`` completes them, and
  ``registry`` reads credentials. ``groups`` has the class for groups of commands.
- ``output`` prints tables, JSON and templates, and ``tasks`` prints tasks. ``progress`` shows a spinner.
  ``stream`` connects the terminal to a container.

Exit codes: 0 for success, 1 for an error, 125 for an invalid flag or, in ``run`` and ``exec``, an error of the daemon, 126 and
127 if the command cannot be started, otherwise the exit code of the command.
"""
