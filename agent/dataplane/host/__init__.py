"""Host-wide state that all networks share.

``encryption`` manages IPsec, and ``senders`` filters incoming VXLAN packets. ``outbound`` and
``host_forwarding`` connect containers to the outside, and ``mesh`` connects the host to the ingress
network. ``underlay`` and ``routes`` track the host's own configuration.
"""
