"""Protobuf and gRPC code generated from ``proto/``, and conversion to and from the model.

The generated code is not in git. ``deploy/build_stubs.py`` writes it.

``swarm.api.docker.swarmkit`` is SwarmKit's API, ``swarm.api.networkdb`` has the gossip tables of
libnetwork, and ``swarm.api.overswarm.v1`` the additions of this project. :mod:`swarm.api.codec`
converts the generated messages to :mod:`swarm.model` objects; only modules that send or receive
messages use the generated classes.
"""
