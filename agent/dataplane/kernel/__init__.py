"""Reads and changes kernel state in network namespaces, and probes the host's features.

Start with ``kernel``, which owns the namespaces. ``runner`` runs plans, ``observer`` reads the
current state, and ``executor`` applies operations. ``features`` and ``preflight`` check the host,
and ``original_sysctls`` records the settings that the latter changes.
"""
