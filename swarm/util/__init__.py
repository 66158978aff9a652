"""General-purpose helpers that do not depend on the cluster model.

- ``files`` reads and atomically writes state files.
- ``text`` and ``untrusted`` decode user-supplied text and JSON.
- ``durations`` and ``sizes`` parse values such as ``1h30m`` and ``512m``.
- ``lookup`` finds an object by ID, name or ID prefix.
- ``backoff``, ``caching`` and ``ip`` provide retry delays, a bounded cache and IP address types.
"""
