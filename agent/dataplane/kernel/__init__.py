"""Observes scopes and executes plans in their network namespaces, and probes what the host supports."""
