"""The cluster's certificate authority.

Certificates are issued within the store transaction that records them. ``rotation`` decides how the
root CA is replaced, and ``reconciler`` carries that out on the leader. ``own_certificate`` renews
the certificate of this manager. ``certificates`` issues those of nodes, and ``client_certificates`` those of programs.
Keys, certificates and tokens themselves are created in
:mod:`swarm.identity`.

Source: SwarmKit ``ca/``.
"""
