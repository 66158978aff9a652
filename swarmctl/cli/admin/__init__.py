"""Commands that manage the swarm, its nodes and its certificates."""
