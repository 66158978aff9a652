"""The example stack of ``deploy/examples/shop`` as a workload, for any swarm on a lab's network.

- ``images`` has equivalents of its public images, and ``registry`` serves them.
- ``operator`` runs ``docker`` as an ordinary user, and ``stack`` deploys with it.
- ``project`` deploys from the source with ``swarm deploy``, and ``acme`` issues certificates.
- ``client`` writes numbered rows, and ``dumps`` restores the backups.
- ``installation`` puts these together on lab hosts with our daemon; ``demo`` is
  ``make demo-stack``.
"""
