"""``swarm compose``: the commands for a deployed project, in the words of Docker Compose.

- ``group``: the group, with the options that select a project. Start reading here.
- ``selected``: asks Compose for the project's name and file.
- ``project``: finds its services by their short names.
- ``tasks``: describes their tasks in Compose's terms.
- ``up``, ``listing`` (``ls``, ``ps``), ``execution`` (``exec``, ``run``), ``logs`` and ``stats``:
  commands.
- ``lifecycle`` (``stop``, ``start``, ``restart``) and ``down``: commands that build on
  ``deployed``, ``running`` and ``removal``.
- ``log_reader`` and ``merging``: read several logs, and sort their lines.
- ``alternatives``: what to use in place of Compose's other commands and flags.
- ``releases``: ``releases`` and ``rollback``. They build on :mod:`swarmctl.cli.deploy`.
"""
