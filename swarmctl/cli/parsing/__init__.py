"""Parsing of command-line options, help layout and shell completion.

Start at ``options``, which has the decorators and value types that all commands use.
"""
