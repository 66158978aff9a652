"""Connects the containers of this host's container engines to our networks.

Docker calls a *network driver* when it connects a container. The agent is this driver, under the name ``overswarm``::

    docker run --network blue   ->   dockerd   ->   plugin   ->   driver   ->   agent.networks

- :mod:`~agent.engines.host`: the host's engine, with its state and its events. :mod:`~agent.engines.detect` finds it.
- :mod:`~agent.engines.adapter`: what the agent asks of any engine, and the adapter for Podman.
- :mod:`~agent.engines.plugins`: serves the sockets in every state of the node. Start reading here.
- :mod:`~agent.engines.docker_plugin`: runs the Docker integration, and handles engine restarts.
- :mod:`~agent.engines.networks`: creates and removes Docker's copies of the swarm's networks.
- :mod:`~agent.engines.restarts`: starts containers that Docker gave up on while no manager answered.
- :mod:`~agent.engines.plugin`: the HTTP server that dockerd calls.
- :mod:`~agent.engines.driver`: implements the driver calls; :mod:`~agent.engines.links` waits for the interfaces.
- :mod:`~agent.engines.docker`: the adapter for Docker; :mod:`~agent.engines.facts` reads its labels, and
  :mod:`~agent.engines.userns` its user ids.
- :mod:`~agent.engines.cni`: the same for Podman, containerd and others, which run a plugin program instead.

More in ``docs/networking/containers.md``.
"""
