"""General-purpose helpers that do not depend on the cluster model.

- ``files`` reads and atomically writes state files.
- ``text`` and ``untrusted`` decode user-supplied text and JSON.
- ``lookup`` finds an object by ID, name or ID prefix.
- ``backoff``, ``caching`` and ``ip`` provide retry delays, a bounded cache and IP address types.
"""
