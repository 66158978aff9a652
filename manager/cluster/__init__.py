"""Operations on the cluster's objects.

Each operation is a function over a store transaction. It checks its arguments, allocates what it
needs and changes the objects; nothing takes effect until the transaction is committed::

    await store.transact(lambda tx: create_network(tx, spec, network_id=new_id()))

Start with ``networks`` or ``services``.

- ``networks``, ``services``, ``tasks``, ``nodes``, ``secrets``, ``cluster``: create, update and
  remove objects.
- ``edits``: detects conflicting changes to a service.
- ``rollback_targets``: limits a rollback to the last update or deployment.
- ``file_versions``: updates the content of secrets and configs.
- ``schedules``: jobs with a cron expression.
- ``one_off``: the jobs of ``swarm service run``.
- ``ingress``: the ingress network of a new swarm.
- ``removed_networks``: frees a removed network's subnets and VNIs once that is safe.
- ``node_move``: nodes that migrate between Docker and Overswarm.
- ``placement``: creates the tasks that a scheduler places on nodes.
- ``scheduler_leases``: decides which copy of an external scheduler may write.
- ``homes``: records which node has the data of each sticky slot.
- ``writers``: keeps a service from writing to another project's data.
- ``successors``: moves the homes and pins of a lost node.
- ``subnets``, ``addresses``, ``endpoints``: allocate subnets, VNIs, IP addresses, virtual IPs and
  published ports.
- ``network_spec``, ``service_spec``, ``service_container``, ``runtime_spec``, ``annotations``,
  ``stored_labels``, ``new_settings``: validation.
- ``fixed_addresses``, ``service_addressing``, ``network_options``, ``policy``, ``devices``,
  ``allowlists``, ``default_encryption``: Overswarm's own labels and driver options.
- ``features``, ``requirements``: settings that only some nodes support.
- ``service_status``, ``task_lookup``: count a service's tasks, and find one by name.
- ``network_keys``: the keys for gossip and IPsec.
- ``restore``: adapts the state in a backup to the nodes that have kept running.
- ``changes``: utilities for loops that watch the store.
- ``errors``: errors that Docker engines expect.

``docs/internals/raft.md`` lists the rules of allocation.
"""
