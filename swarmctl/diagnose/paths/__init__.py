"""Evaluates the path that packets take between two endpoints.

Start with ``path``, which judges each hop, using ``encryption``, ``avoidance`` and ``policy``.

- ``names`` checks the two ends, and ``listeners`` the sockets of the target.
- ``follow`` has the nodes follow test packets, and ``packets`` says where those have ended.
- ``addressing``, ``allowlists`` and ``delivery`` handle targets that are not containers.
- ``foreign`` explains what routers drop for addresses that containers have added, and
  ``foreign_paths`` asks the nodes about them.
"""
