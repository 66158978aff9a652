"""Node identities: certificates, join tokens and keys.

- ``certs`` verifies certificates, ``authority`` issues them, and ``keystore`` stores a node's own.
- ``ids``, ``token`` and ``unlock``: random ids, join tokens and unlock keys.
"""
