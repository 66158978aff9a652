"""The ``swarm`` command. It uses docker's names, flags, columns and exit codes where docker has the same command.

- ``main`` runs a command and turns errors into messages and exit codes. ``tree`` has the command tree. Each group of commands has a module:
  ``cluster``, ``settings``, ``ca``, ``node``, ``network``, ``endpoint``, ``service``, ``client_cert``, ``container``, ``gossip``, ``daemon``, ``lab``.
- ``views`` has the commands that people type most, such as ``node ls``. They start without click.
- Commands for nodes, networks, services and settings use Docker's API (``api``), which needs no large library. Others use gRPC
  (:mod:`swarm.client`); ``lookup`` finds objects by name for them, ``service_spec`` builds the specs of services.
- ``groups`` has groups of commands, ``options`` and ``ports`` parse arguments, ``completion`` completes them.
- ``output`` prints tables, JSON and templates (``template``), ``tasks`` the tasks of services. ``stream`` connects the terminal to a container.

Exit codes: 0 for success, 1 for an error, 125 for an invalid flag or, in ``run`` and ``exec``, an error of the daemon, 126 and
127 if the command cannot be started, otherwise the exit code of the command.
"""
