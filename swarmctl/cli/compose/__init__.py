"""``swarm compose``: the commands for a deployed project, in the words of Docker Compose.

- ``group``: the group, with the options that select a project. Start reading here.
- ``project``: finds its services by their short names.
- ``releases``: ``releases`` and ``rollback``. They build on :mod:`swarmctl.cli.deploy`.
"""
