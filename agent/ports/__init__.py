"""Published ports: the routing mesh, host mode and allowlists."""
