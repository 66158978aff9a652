"""Simulated and real gossip nodes."""
