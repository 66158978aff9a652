"""Runs host programs in containers, for ``swarm process`` and services without an image.

Each container has its own network, process, mount, IPC and host name namespaces, a private root
file system with the host's programs, and the restrictions of a Docker container. ``crun`` creates
it, and ``conmon`` supervises it while the agent restarts.

:class:`~agent.runtime.runtime.Runtime` is the entry point::

    runtime = Runtime(Path("/run/swarm"), on_exit=detach_networks)
    await runtime.recover()
    async with asyncio.TaskGroup() as group:
        group.create_task(runtime.run())
        container = await runtime.create(spec)  # the namespaces exist, but nothing runs
        await attach_networks(container.netns_path)
        session = await runtime.attach(spec.id)  # before the start, so that no output is missed
        await runtime.start(spec.id)
        async for stream, data in session: ...

Start with ``runtime``. It builds on these modules:

- ``spec``: a container's spec and state.
- ``bundle``: writes a container's files and OCI configuration.
- ``mounts``, ``confinement``: its mounts, capabilities and system call filter.
- ``oci``: runs ``conmon`` and ``crun``.
- ``session``, ``logs``: carry input and output.
- ``messages``: converts SwarmKit's mounts and limits.
- ``user``, ``naming``: resolve users and generate container names.

``watcher`` says whether a container still runs, including those of Docker and Podman.

Exit codes are Docker's: 125 for a failure of the daemon, 126 if the command cannot be executed, 127
if it does not exist, and 128 + n if signal n ended it.
"""
