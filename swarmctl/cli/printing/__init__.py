"""Command output: tables, JSON, Go templates and progress indicators.

Start at ``output``. The ``compat_*`` modules reproduce the output of release 0.2.
"""
