"""Starts, restarts and stops the daemon's own processes and asyncio tasks.

- ``supervision`` restarts, retries and cancels asyncio tasks.
- ``side_jobs`` keeps the errors of observers from ending the daemon.
- ``processes`` starts subprocesses, and finds those of an earlier daemon.
- ``crashes`` detects a crash loop of the daemon.
- ``stop_limit`` ends a daemon that does not stop in time.
"""
