"""Commands for networks, endpoints, gossip and policies.

Start at ``network``. ``flows`` and ``policy_check`` implement ``swarm flows`` and ``swarm policy``.
"""
