"""SWIM membership with Lifeguard, wire compatible with hashicorp/memberlist protocol 2.

Start reading at ``core``.

- ``core`` implements the protocol, using ``members`` (the member list), ``queue`` (pending
  broadcasts) and ``lifeguard`` (adaptive timeouts).
- ``sources`` finds and proves the address from which a member's packets arrive.
- ``transport`` encrypts packets and streams, with the keys and the cipher in ``security``.
- ``wire`` encodes the messages, and ``lzw`` decompresses them.
"""
