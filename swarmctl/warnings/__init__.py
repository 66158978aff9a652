"""Warnings about specs that the managers accept, but that may not do what their author wants.

Start with ``spec_warnings``, which finds settings without an effect.

- ``label_warnings`` and ``label_spelling`` check the ``overswarm.*`` labels.
- ``access_warnings`` notices an update that lifts a restriction.
- ``raft_settings`` lists the settings of a swarm that managers do not use.
- ``traefik`` finds services that Traefik may fail to reach.
"""
