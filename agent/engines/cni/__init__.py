"""Connects Podman, containerd, nerdctl, CRI-O and Nomad containers to our networks.

::

    runtime  -- CNI or netavark -->  plugin  -- cni.sock -->  server  -->  agent.networks

Start reading at ``server``.

- ``plugin``: the standalone program that runtimes execute. It only forwards requests.
- ``requests``: parses requests and builds responses, without I/O.
- ``server``: handles the requests.
- ``restarts``: starts Podman containers whose requests failed temporarily.
- ``files``: installs the plugin and writes a configuration file for each network.
- ``subnets``: reads the subnets of the runtimes' own networks, and keeps Podman out of ours.
- ``service``: keeps those files up to date.

Networks go into ``/etc/cni/net.d`` and ``/etc/containers/networks``, or into ``runtimes`` below a
non-default run directory. The CNI commands:

- ``ADD`` extends the ``prevResult`` of earlier plugins in a chain.
- ``CHECK`` verifies the interface, its addresses and its routes. The daemon repairs what is
  missing, so a later check may succeed.
- ``STATUS`` fails with code 50 while the daemon, its networks or the managers are unavailable, and
  with 51 if the networks cannot carry traffic.
- ``GC`` detaches containers whose namespace is gone. It ignores ``cni.dev/valid-attachments``,
  because several runtimes may share a network.

The user guide is ``docs/reference/engines.md``.

Source: the CNI specification 1.1; netavark ``src/network/plugin.rs`` and ``types.rs``.
"""
