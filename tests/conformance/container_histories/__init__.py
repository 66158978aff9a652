"""Gives standalone containers the same random history on Overswarm and on a real Docker swarm.

``make container-histories`` runs this package; ``docs/internals/testing.md`` explains its use.

- ``model``: histories and their results.
- ``generator``: draws a history from ``episodes``, which write their steps into a ``draft``.
- ``player``: plays several histories in lockstep on a ``testbed``, with ``commands``.
- ``snapshot``, ``probes``: record what the API says, and what containers really see.
- ``facts``: makes snapshots comparable.
- ``implied``: what the probes should find according to the API, which ends the wait for a result.
- ``rules``: the accepted differences.
- ``verdict``: applies them to a whole history.
"""
