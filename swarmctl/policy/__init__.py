"""Finds policy settings that protect less, or allow less, than they seem to.

- ``findings``: the checks. The API's warnings, ``swarm policy check``, ``swarm doctor`` and the web page all use them.
- ``clients``: why a selector of a rule matches nobody.
- ``cluster``: reads the specs of a cluster.
- ``dry_run``: has the docker command turn stack files into specs.
"""
