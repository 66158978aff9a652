"""HTTP/1.1 for the API process. This package knows no routes.

Start with ``connection``, which reads a client's requests one after another. Each becomes an
``exchange``, which either gets one of the ``responses`` or is forwarded by ``proxy``. ``head``
parses a request's line and headers, ``framing`` finds the end of a body, and ``streams`` reads and
writes the sockets. ``carrier`` passes idle connections to the next API process, and ``succession``
those with a request in progress.
"""
