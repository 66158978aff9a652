"""Overswarm's own labels and driver options, and their parsers.

Start with ``labels``, the table of all settings. Most other modules parse one family of them, with
shared parsers from ``label_values``. ``label_intent`` recognises mistyped security labels, and
``port_restrictions`` detects updates that would open a port, and ``port_moves`` lets restrictions
follow their ports.
"""
