"""Finds the ports that a host keeps private under Compose, for ``swarm deploy``.

That needs root, so the API process runs this package as a program. ``ports`` describes the
question, ``judge`` answers it, and ``bridge_subnets`` predicts the addresses of Docker's bridges.
"""
