"""The cluster's certificate authority.

Certificates are issued within the store transaction that records them. Start reading in
``certificates``, which issues node certificates. ``client_certificates`` issues certificates to API
clients, and ``own_certificate`` renews this manager's. ``rotation`` plans the replacement of the
root CA, and ``reconciler`` carries it out on the leader. The keys, certificates and tokens
themselves are created in :mod:`swarm.identity`.

Source: SwarmKit ``ca/``.
"""
