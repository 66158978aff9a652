"""SWIM membership with Lifeguard, wire compatible with hashicorp/memberlist protocol 2.

- ``core`` implements the protocol, with ``members`` (the member list), ``queue`` (pending broadcasts) and
  ``lifeguard``.
- ``transport`` encrypts packets and streams, with the keys and the cipher in ``security``.
- ``wire`` encodes the messages, and ``lzw`` decompresses them.
"""
