"""Collects the specs whose policy settings :mod:`swarmctl.warnings.policy` checks.

- ``cluster`` reads the specs from a cluster.
- ``dry_run`` converts stack files to specs, using the docker command.
"""
