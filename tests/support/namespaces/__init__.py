"""Nodes and containers for tests, each a child process in a network namespace of its own.

``overlay`` and ``balanced`` create them, and ``child`` is their main loop. The other modules have
the functions that run inside them::

    node.plane.attach(endpoint)  # a method of the node's Dataplane
    box.call(packets.fetch, "10.0.1.3")
"""
