"""Small helpers that know nothing about clusters."""
