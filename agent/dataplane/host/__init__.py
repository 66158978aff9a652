"""Host-wide state that all networks share.

``encryption`` manages IPsec, and ``senders`` filters incoming VXLAN packets. ``outbound`` and
``host_forwarding`` connect containers to the outside, and ``mesh`` connects the host to the ingress
network. ``underlay`` and ``routes`` track the host's own configuration.

Two nodes that share an encrypted network have an *encrypted link*, with one IPsec association for
each direction. It is set up in these steps, whose modules are in :mod:`agent.dataplane`:

1. ``Dataplane.set_keys`` receives the cluster keys from the node's session with a manager.
2. ``Encryption.extend`` runs before a network gets a device or a new peer. It creates the peer's
   link. A Docker Swarm node needs no handshake, and gets its associations at once.
3. For the first network, ``ipsec_namespace`` sets up the namespace that holds IPsec, and
   ``plan.ipsec_rules`` builds the host's rules that pass ESP in and out.
4. ``KeyExchange.run`` (``key_exchange``) calls the worker thread whenever a link's timer expires or
   a handshake message arrives.
5. ``Link.poll`` (``plan.esp_link``) returns the messages to send, and ``Link.receive`` handles the
   peer's.
6. ``carry`` (:mod:`agent.networks.esp_announcements`) sends and receives them through gossip.
7. ``Responder.handle_request`` (``plan.esp_handshake``) creates the association on the node that
   decrypts. ``Initiator.handle_reply`` then creates it on the node that encrypts.
8. ``derive`` (``plan.esp_keys``) computes its key from the cluster key, both nonces and an X25519
   secret.
9. ``apply`` (``drivers.ipsec``) installs the association, and then the policy that selects it. From
   here on, the kernel encrypts without the agent.

A key rotation repeats steps 4 to 9. Decisions 0013 and 0028 in ``docs/decisions`` explain the
design.
"""
