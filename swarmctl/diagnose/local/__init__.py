"""The doctor's checks of this host, which need neither a running daemon nor a cluster.

Start with ``host``, which runs them all. ``netstate`` reads the network configuration, and
``interfaces`` finds conflicts in it. ``firewall`` checks the host's rules, using
``firewall_connections`` and ``firewall_changes``. ``firewall_compose`` does so for a deployment.
``duplicates`` looks for other hosts that use a node's address.
"""
