"""Overswarm's own labels and driver options, and their parsers."""
