"""``swarm deploy``: runs Compose, pins the images, and carries out a plan.

Start reading at ``command``. The translation and the plan are in :mod:`swarmctl.deploy`.
"""
