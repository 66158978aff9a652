"""Enforces network policies on this node.

``docs/networking/policy.md`` describes them for users, and :mod:`swarm.settings.policy` defines
their syntax.

A node combines two sources of information. The managers send each network's mode, and the names,
labels and rules of its services. Gossip provides the owner of each address, in the same record that
the route comes from. Both are saved, and the rules stay in the kernel, so policies remain in force
without the managers and without the agent.

Both nodes check a connection. The client's node can always identify its own container, so its
verdict is authoritative, and it rejects a connection with a reset. The server's node may not have
learned of a new client yet. It therefore accepts unknown sources that arrive from an Overswarm
router, and silently drops refused packets, so that the client retransmits them.

- ``policies`` receives policies from the managers and writes the tables. Start reading here.
- ``directory`` stores the policies received.
- ``network`` computes a router's table from a network's policy and members.
- ``rules``, ``ingress`` and ``outbound`` build the nftables rules for a router, the ingress router
  and the host. ``matches`` contains their shared helpers.
- ``gate`` allows the addresses in DNS answers, for outbound rules with host names. ``resolved``
  stores these lookups.
- ``explain`` finds the rule that applies to a connection.
"""

from agent.places import HOST
from agent.policy.policies import Policies

__all__ = ["HOST", "Policies"]
