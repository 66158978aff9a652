"""Gives random services the same history on Overswarm and on a real Docker swarm.

``make histories`` runs this package; ``docs/internals/testing.md`` explains its use.

- ``model``, ``generator``: histories, and how a seed draws one.
- ``player``: plays them on a ``cluster``, with ``commands`` for the stock ``client``.
- ``drains``: lets histories share a drain.
- ``settling``: decides when a step's result can be observed.
- ``journal``, ``exits``: show what has happened before that.
- ``archive``: stores the observations.
- ``options``: the command line, which ``container_histories`` shares.
- ``comparison``: a step's results on both swarms.
- ``harms``, ``gains``: define worse and plainly better results.
- ``rules``: the other differences that are accepted.
- ``verdict``: applies these to all runs of a history, and compares frequencies.
- ``report``: prints the results.
"""
