"""Node identities: certificates, join tokens and keys.

Start reading at ``certs``.

- ``certs`` parses and verifies certificates, and ``authority`` issues them.
- ``keystore`` stores a node's own certificate and key on disk.
- ``ids``, ``token`` and ``unlock`` implement random IDs, join tokens and unlock keys.
"""
