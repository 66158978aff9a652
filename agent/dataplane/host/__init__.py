"""What all networks share on the host: IPsec, the accepted senders, outbound access, forwarding and the underlay."""
