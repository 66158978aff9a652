"""TLS transport for gRPC connections to the managers' port 2377.

Start reading at ``listener``, the server side, or ``dialer``, the client side.

- ``relay`` copies bytes between TLS and the unix sockets that gRPC uses.
- ``channel`` notifies the dialer when a channel is closed.
- ``tls`` creates TLS contexts, and ``sockets`` opens TCP and unix sockets.
- ``grpc_errors`` translates gRPC's transport errors into readable messages.
- ``grpc_options`` defines the options of all gRPC channels and servers.
- ``grpc_streams`` forwards a stream without leaking its messages.
- ``direct_reads`` carries frequent reads between local processes without gRPC.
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

Call ``reload`` on either object to change certificates. Existing connections stay open.
"""
