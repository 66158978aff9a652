"""Certificates and attackers."""
