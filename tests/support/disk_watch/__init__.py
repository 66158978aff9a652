"""Fails a test in which an event loop of the agent or the manager waits for a disk.

``watch`` records the calls, ``plugin`` reports them, and ``site`` brings the watch into managers.
"""
