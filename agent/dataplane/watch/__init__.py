"""Detects changes that other programs make on the host, in routers and in containers.

Start with ``monitor``, which uses ``container_monitor`` and ``sysctl_monitor``.
"""
