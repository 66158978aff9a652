"""The TLS connections of port 2377.

- ``listener`` is the server side and ``dialer`` the client side. Both use ``relay`` to copy bytes between TLS and the
  unix socket that gRPC uses. ``channel`` tells the dialer when a channel is closed.
- ``tls`` has the TLS settings, and ``sockets`` opens TCP and unix sockets.
- ``grpc_errors`` puts gRPC's own failures into plain words.
- ``grpc_options`` has the options of all gRPC channels and servers.
- ``limiter`` and ``pacer`` keep a flood of connections from starving other clients.

A manager serves gRPC like this::

    listener = TlsListener(directory=directory, credentials=credentials, listen=[("", 2377)])
    listener.bind()
    server.add_insecure_port(f"unix:{server_socket(directory, Server.MEMBERS)}")
    group.create_task(listener.run())
    ...
    caller = peer_of(context.peer())              # in an RPC handler

and an agent calls it like this::

    dialer = TlsDialer(directory=run_dir / "dial", credentials=credentials)
    group.create_task(dialer.run())
    channel = dialer.channel("192.0.2.1:2377")
    ...
    dialer.last_error("192.0.2.1:2377")           # why a call failed

``reload`` gives both new certificates; existing connections stay.
"""
