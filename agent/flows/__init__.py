"""Records connections between services, for ``swarm flows``, the web UI and metrics.

See ``docs/networking/policy.md``.

The tables of :mod:`agent.policy` count connections by address. :class:`FlowRecorder` reads them
while each address still has the same owner, and keeps the counts by service or container.

- ``recorder`` polls the tables and identifies clients and servers. Start reading here.
- ``kernel`` reads a table's counters, and ``cursor`` computes the increase since the last reading.
- ``ledger`` stores a bounded number of flows, and ``state`` saves them to disk.
- ``refusals`` keeps the latest refused connections for the doctor.
"""

from agent.flows.recorder import FlowRecorder

__all__ = ["FlowRecorder"]
