"""Connects Podman, containerd, nerdctl, CRI-O and Nomad containers to our networks.

::

    podman, containerd ...  -- CNI or netavark -->  plugin  -- cni.sock -->  server  -->  agent.networks

- ``plugin``: the file that the runtimes run. It imports nothing of ours, and only forwards.
- ``requests``: reads what the plugin forwards, and writes the answers. Pure.
- ``server``: handles the plugin's requests; ``restarts`` starts Podman's containers that it had to refuse.
- ``files``: installs the plugin, and writes a configuration for each network; ``service`` keeps these up to date.

The user guide is ``docs/networking/podman.md``.

Source: the CNI specification 1.1; netavark ``src/network/plugin.rs`` and ``types.rs``.
"""
