"""NetworkDB: which nodes are on which networks, and the entries of the networks' tables.

An entry belongs to the node that wrote it last and has that node's Lamport time; for each key, the newest time
wins everywhere. Node and network events are piggybacked on SWIM's messages, table events go directly between
the nodes of a network, and bulk syncs repair what gossip lost.

Wire compatible with Docker 19.03 to 29.7. ``core`` applies events, ``publisher`` keeps this node's own entries
published, ``broadcast`` gossips, ``bulk_sync`` repairs; ``state``, ``tables`` and ``nodes`` hold the data, and ``wire``
encodes the messages.
"""
