"""Converts, completes and checks the specs that clients send and receive.

Start with ``service_specs``, which adds the defaults that dockerd shows.

- ``objects`` builds the JSON of clusters and networks. Other JSON comes from
  :mod:`swarm.docker.convert`.
- ``names`` invents a name for a service that has none.
- ``kept_labels`` and ``sticky`` keep an update from removing a service's protection or data.
- ``compat_images`` restricts placement for old leaders.
- The modules named ``*_warnings`` ask the cluster before they warn.
"""
