"""The nftables tables of the agent: one way to describe them, to write them, and to compare them with the kernel.

- ``table``: :class:`Table`, and the commands that create or change one. Pure.
- ``compare``: finds out whether the kernel has a table as described, rule by rule.
- ``keeper``: writes the tables of balancer, routing mesh, policies and DNS, and restores them.

The data plane's own tables are steps of its plans, because links depend on them. Its repair loop checks both kinds.
"""

from agent.nft.table import Chain, Elements, Table

__all__ = ["Chain", "Elements", "Table"]
