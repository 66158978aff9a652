"""The daemon's local API on a unix socket, used by the command line, the plugins and the lab.

- ``server``: the socket and its permissions.
- ``service``: one handler for each RPC of ``overswarm.v1.Local``; ``local.proto`` documents them.
- ``convert``: protobuf messages to and from domain objects.
- ``containers``: containers with their networks; knows nothing of gRPC.
- ``streams``: input and output of a container's command.
- ``proxy``: RPCs that only a manager answers, forwarded to the manager process.
- ``docker``: the socket of the Docker API. ``agent.keeper`` keeps it open while no daemon runs, and ``redirect``
  points the engine's default socket path to it.
- ``errors``: exceptions as gRPC statuses.
"""
