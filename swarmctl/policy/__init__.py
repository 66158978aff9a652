"""Finds policy settings that protect less, or allow less, than they seem to.

- ``findings`` has the checks, and is the place to start reading. The API's warnings,
  ``swarm policy check``, ``swarm doctor`` and the web UI all use it.
- ``clients`` explains why a rule's selector matches nothing.
- ``cluster`` reads the specs from a cluster.
- ``dry_run`` converts stack files to specs, using the docker command.
"""
