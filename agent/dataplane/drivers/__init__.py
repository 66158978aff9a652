"""Low-level access to kernel subsystems and to the host's firewalls, one per module."""
