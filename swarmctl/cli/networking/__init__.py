"""Commands for networks, endpoints, gossip and policies."""
