"""Commands for diagnostics, the web UI and the lab.

These are thin wrappers around :mod:`swarmctl.diagnose`, :mod:`swarmctl.ui` and :mod:`swarmctl.lab`.
"""
