"""Logging, readiness notifications and other basics of our processes."""
