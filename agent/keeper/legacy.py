"""Compatibility with 0.13: its running daemon tests whether this file exists.

Without it, that daemon's exit during an upgrade would start a program that is not installed.
"""
