"""Enforces network policies on this node. ``docs/networking/policy.md`` describes them for users, :mod:`swarm.settings.policy` is their language.

Two sources tell a node who may connect to whom. The managers send each network's mode, and the names, labels and rules of
its services (``directory``). Gossip tells which service or standalone container has an address, in the same record that
the route comes from. Both are saved, and the rules stay in the kernel, so they hold without managers and without the agent.

Both nodes judge a connection. The client's node always knows its own container, so it decides, and answers a refusal with a
reset. The server's node may not have heard of a new client yet: it accepts sources that it does not know if they come
from one of our routers, and silently drops what it refuses, so that the client repeats it.

- ``policies``: :class:`Policies`, which follows the managers and writes into the kernel. Start reading here.
- ``directory``: what the managers have sent.
- ``network``: turns one network's description and members into a table. Pure.
- ``rules``, ``ingress``, ``outbound``: the nftables rules of a router, of the ingress network's router and of the host;
  ``matches``: what they share. Pure.
- ``gate``: allows the addresses in DNS answers, for outbound rules with host names; ``resolved``: what it remembers.
- ``explain``: finds the rule for a connection. Pure.
"""

from agent.places import HOST
from agent.policy.policies import Policies

__all__ = ["HOST", "Policies"]
