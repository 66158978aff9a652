"""The daemon's local API on a unix socket, used by the command line, the plugins and the lab.

Start reading at ``service``.

- ``server``: the socket and its permissions.
- ``service``: one handler for each RPC of ``overswarm.v1.Local``; see ``local.proto``.
- ``convert``: converts between protobuf messages and domain objects.
- ``containers``: manages containers and their networks, independently of gRPC.
- ``streams``: input and output of a container's command.
- ``proxy``: forwards manager RPCs to the manager process.
- ``new_networks``: exchanges subnets with the engines when a network is created.
- ``docker``: the Docker API socket, which ``agent.keeper`` keeps open while no daemon runs.
- ``redirect``: points the engine's default socket path to the Docker API socket.
- ``leader_requests``: the diagnostic queries and removals of volumes that the leader relays.
- ``errors``: maps exceptions to gRPC statuses.

``swarm process run --network blue`` takes this path:

1. ``run`` in :mod:`swarmctl.cli.containers.commands` calls ``CreateContainer`` and then
   ``StartContainer``. ``LocalService`` in ``service`` converts the messages.
2. ``Containers.create`` creates the container with an empty network namespace. ``Containers.start``
   attaches it to its networks, and then starts the command.
3. ``Connector.attach`` asks a manager for an address and connects the container, in the steps that
   :mod:`agent.networks` lists.
"""
