"""Describes, writes and repairs the agent's nftables tables.

- ``table`` defines :class:`Table`, and builds the commands that write one. Start reading here.
- ``compare`` checks a table in the kernel against its description, rule by rule.
- ``rewrite`` replaces a table's rules without a moment in which it has none.
- ``writer`` writes and repairs the tables of the load balancer, routing mesh, policies and DNS.
- ``direct`` makes its small changes over netlink, which is quicker than libnftables.
- ``user_rules`` saves and restores the rules that users add to a table.

The data plane's own tables are steps of its plans, because links depend on them. Its repair loop
checks both kinds.
"""

from agent.nft.table import Chain, Elements, Table

__all__ = ["Chain", "Elements", "Table"]
