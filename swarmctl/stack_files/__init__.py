"""Prepares stack files for the docker command, which would drop the host addresses of ports.

Start with ``files``, which reads them and passes them on. ``addresses`` turns the addresses into
labels.
"""
