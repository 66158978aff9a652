"""Connects the containers of this host's container engines to our networks.

Docker calls a *network driver* when it connects a container. The agent is this driver, under the
name ``overswarm``::

    docker run --network blue   ->   dockerd   ->   plugin   ->   driver   ->   agent.networks

Start reading at ``plugins``.

- ``plugins``: serves the plugin sockets, whatever state the node is in.
- ``host``: tracks the engine's availability and events. ``detect`` finds its socket.
- ``busy``: finds the containers about which a healthy engine answers no request.
- ``parts``: the calls that reach the engine, which the simulation replaces.
- ``adapter``: the common interface of all engines, and its implementation for Podman.
- ``docker``: the implementation for Docker. ``facts`` parses the engine's labels and plugins, and
  ``userns`` its user ID mappings.
- ``project_volumes``: lists and removes a project's volumes, for ``swarm compose down -v``.
- ``log_limits``: keeps a task's log from filling the disk.
- ``health``: reads a container's health check from its description.
- ``docker_plugin``: runs the Docker integration and handles engine restarts.
- ``networks``: creates and removes Docker's copies of the swarm's networks. ``stale_endpoints``
  moves stopped containers to a new copy.
- ``standalone``: follows the standalone containers on overlay networks. ``descriptions`` parses
  what Docker says about them, and ``inspections`` asks it in the background.
  ``compose_networks`` refuses those of a Compose project that would join by mistake.
- ``refused``: undoes a refused ``docker network connect``, using ``blank_endpoints``.
- ``subnets``: keeps the engines' own networks and the swarm's out of each other's subnets.
  ``local_networks`` compares the two.
- ``lan_containers``: follows the containers on macvlan and ipvlan networks, for their names.
  ``sandboxes`` notices them before their command runs.
- ``restarts``: starts containers that Docker gave up on while no manager was reachable.
- ``plugin``: the HTTP server that dockerd calls.
- ``driver``: implements the driver calls. ``links`` waits for container interfaces, and
  ``hosts_file`` corrects ``/etc/hosts``.
- ``gateways``: decides which containers bypass ``docker_gwbridge`` when it is nearly full.
- ``cni``: the integration with Podman, containerd and other runtimes that run a plugin program.

The user guide is ``docs/networking/containers.md``.
"""
