"""Commands that manage the swarm, its nodes and its certificates.

Start at ``cluster`` (``init``, ``join``, ``leave``) and ``settings`` (``update``, ``join-token``).
The other modules are named after their commands.
"""
