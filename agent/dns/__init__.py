"""Service discovery: the DNS server that every container finds at 127.0.0.11.

- :mod:`agent.dns.service`: ``DnsService`` starts and stops the server of each container.
- :mod:`agent.dns.redirect`: opens the sockets in the container's network namespace.
- :mod:`agent.keeper`: keeps them open between two daemons, for :mod:`agent.dns_standby`.
- :mod:`agent.dns.server`: answers from the name table, and forwards the rest.
- :mod:`agent.dns.names`: the name table, filled from gossip and from this node's own endpoints.
- :mod:`agent.dns.records`: converts endpoint records for it.
- :mod:`agent.dns.messages`: parses queries and writes replies.
- :mod:`agent.dns.prepared`: repeats replies without parsing, and caches those of other servers.
- :mod:`agent.dns.forwarder`: queries upstream DNS servers.
- :mod:`agent.dns.quota`: queues bursts of forwarded queries.
- :mod:`agent.dns.resolvconf`: the DNS servers of the host.

More: ``docs/networking/dns.md``.
"""
