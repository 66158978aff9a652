"""Overswarm's own labels and driver options, and their parsers.

Start with ``labels``, the table of all settings. Most other modules parse one family of them, with
shared parsers from ``label_values``.

- ``label_intent`` and ``label_spelling`` recognise mistyped labels, and
  ``ineffective_labels`` refuses them. ``ineffective_values`` finds Docker's settings that would
  be ignored.
- ``kept_restrictions`` decides what survives a deployment or a rollback. For that,
  ``port_restrictions`` and ``rule_widths`` detect a change that admits more, and ``port_moves``
  lets restrictions follow their ports.
"""
