"""Operations on the cluster's objects.

Each operation is a function over a store transaction. It checks its arguments, allocates what it needs
and changes the objects; nothing takes effect until the transaction is committed::

    await store.transact(lambda tx: create_network(tx, spec, network_id=new_id()))

- ``networks``, ``services``, ``tasks``, ``nodes``, ``secrets``, ``cluster``: create, update and remove objects;
- ``file_versions``: new content for secrets and configs; ``schedules``: jobs with a cron expression;
- ``ingress``: the ingress network of a new swarm; ``node_move``: nodes that switch between Docker and our agent;
- ``placement``: tasks that a scheduler places on nodes; ``homes``: the nodes of sticky slots;
- ``subnets``, ``addresses``, ``endpoints``: allocation of subnets, VNIs, IP addresses, virtual IPs and published ports;
- ``network_spec``, ``service_spec``, ``service_container``, ``runtime_spec``, ``annotations``: validation;
- ``fixed_addresses``, ``service_addressing``, ``network_options``, ``policy``, ``devices``: our own labels and driver options;
- ``features``, ``requirements``: settings that only some nodes can honour, and which of them are in use;
- ``service_status``: which tasks of a service are running and up to date; ``task_lookup``: which one a user means;
- ``network_keys``: the keys of gossip and IPsec;
- ``changes``: helpers for loops that watch the store; ``errors``: errors that Docker engines expect.

``docs/internals/allocation.md`` lists the rules of allocation.
"""
