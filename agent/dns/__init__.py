"""Service discovery: the DNS server that every container finds at 127.0.0.11.

- :mod:`agent.dns.service` starts and stops each container's server. Start reading here.
- :mod:`agent.dns.redirect` opens the sockets in the container's network namespace.
  :mod:`agent.keeper` keeps them open for :mod:`agent.keeper_main` while the daemon restarts.
- :mod:`agent.dns.server` answers from the name table, and forwards all other queries.
- :mod:`agent.dns.answers` builds the local answers, and says which must yield to other servers.
- :mod:`agent.dns.names` is the name table, and :mod:`agent.dns.records` fills it from endpoints.
- :mod:`agent.dns.messages` parses queries and builds replies.
- :mod:`agent.dns.prepared` caches local and forwarded replies in wire format.
- :mod:`agent.dns.forwarder` queries upstream DNS servers, over :mod:`agent.dns.transport`.
- :mod:`agent.dns.bypass` describes which queries can skip the DNS server of the engine.
- :mod:`agent.dns.relay` adapts the messages that are forwarded.
- :mod:`agent.dns.quota` limits the number of concurrent forwarded queries.
- :mod:`agent.dns.failures` and :mod:`agent.dns.departures` keep evidence for the doctor.
- :mod:`agent.dns.resolvconf` reads the host's name servers.

See ``docs/networking/dns.md`` for the behaviour that users see.
"""
