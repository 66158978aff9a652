"""The releases of projects, and the locks that let one deployment at a time change a project.

- ``history``: the operations on a project's lock and releases. Start reading here.
- ``records``: keeps them in the store.

``releases.proto`` describes the messages, and :mod:`swarm.reports.releases` has the rules that
clients share.
"""
