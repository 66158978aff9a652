"""Notices changes by other programs: on the host, in routers and in containers."""
