"""NetworkDB, which replicates network memberships and per-network tables through gossip.

An entry belongs to the node that wrote it last and has that node's Lamport time; for each key, the
newest time wins everywhere. Node and network events are piggybacked on SWIM's messages, table
events go directly between the nodes of a network, and bulk syncs repair what gossip lost.

The wire format is compatible with Docker 19.03 to 29.7. Start reading at ``core``, which applies
events. ``publisher`` publishes this node's own entries, ``broadcast`` gossips table events, and
``bulk_sync`` repairs losses. ``state``, ``tables`` and ``nodes`` hold the data, and ``wire``
encodes the messages.
"""
