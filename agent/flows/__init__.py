"""Records who connects to whom, for ``swarm flows``, the web page and metrics. See ``docs/networking/flows.md``.

The tables of :mod:`agent.policy` count connections by address. :class:`FlowRecorder` reads them while each address
still has the same owner, and keeps the counts by service or container.

- ``kernel`` reads the counters of a table, and ``cursor`` computes what is new since the last reading.
- ``ledger`` keeps the flows within their limits.
- ``recorder`` drives them and names the two ends, and ``state`` saves the result.
"""

from agent.flows.recorder import FlowRecorder

__all__ = ["FlowRecorder"]
