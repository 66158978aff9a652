"""Gives random services the same history on Overswarm and on a real Docker swarm.

``make histories`` runs this package; ``docs/internals/testing.md`` explains its use.

- ``model``, ``generator``: histories, and how a seed draws one.
- ``player``: plays them on a ``cluster``, with ``commands`` for the stock ``client``.
- ``settling``: decides when a step's result can be observed.
- ``archive``: stores the observations.
- ``options``: the command line, which ``container_histories`` shares.
- ``comparison``: defines a worse result, which always fails.
- ``rules``: the other differences that are accepted.
- ``verdict``: applies both to a whole history.
"""
