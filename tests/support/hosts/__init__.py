"""Hosts that boot systemd, and the playbooks that set them up."""
