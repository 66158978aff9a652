"""Computes the wanted kernel objects and the operations that create them, without I/O.

Start with ``objects``, which represents kernel objects as values. ``wanted`` derives a network's
objects, with the help of its ``fabric``: either ``routed`` (with ``firewall``, ``multicast`` and
``gateways``) or ``bridged`` (with ``bridge_rules``). ``planner`` compares two states.
``examination`` and ``delivery`` explain where packets are lost. The remaining modules cover IPsec,
the tunnel's rules and probe packets.
"""
