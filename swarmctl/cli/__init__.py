"""The ``swarm`` command, which follows Docker's command names, options, columns and exit codes.

Start reading at ``main``, which runs a command, and ``tree``, which maps commands to modules.

- ``admin``, ``services``, ``deploy``, ``compose``, ``networking``, ``containers`` and ``tools``
  contain the commands.
- ``views`` implements the most common ones, such as ``node ls``, without importing click.
- ``missing_commands`` says what to use in place of ``swarm ps`` and the like.
- ``parsing`` handles arguments and help, and ``printing`` handles output.
- ``api`` is a lightweight Docker API client, used for nodes, networks, services, secrets, configs
  and settings. Other commands use gRPC through :mod:`swarm.client`.
- ``retry``, ``port_labels``, ``stacks`` and ``docker_command`` are small shared helpers.

The exit code is 0 for success, 1 for an error and 125 for an invalid flag. ``run`` and ``exec``
return 125 for a daemon error, 126 or 127 if the command cannot be started, and otherwise the
command's own exit code.
"""
