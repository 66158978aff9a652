"""Command output: tables, JSON, Go templates and progress indicators.

Start at ``output``.
"""
