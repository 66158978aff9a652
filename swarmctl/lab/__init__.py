"""A cluster on one machine: every host is a network namespace with a real daemon.

The hosts ``m1``, ``w1`` ... are the namespaces ``<lab>-m1``, ``<lab>-w1`` ... Their ``eth0`` is
connected to a bridge in another namespace, ``<lab>-underlay``, so the machine's own network is not
affected. Files are below ``/run/swarm-lab`` and ``/var/lib/swarm-lab``. Labs with different names
can run at the same time.

- Start reading at :class:`~swarmctl.lab.cluster.Lab`. ``state`` stores its hosts and paths.
- ``hosts`` creates namespaces and NAT routers, and ``links`` their interfaces.
- ``processes`` starts and finds processes, and ``enter`` runs a command on a host.
- ``faults`` drops packets, ``capture`` counts them, ``leftovers`` finds what a lab left behind.
- ``engine`` runs a Docker engine on a host, ``podman`` configures Podman, and ``image`` builds
  their test image.
- ``workloads`` are programs for containers.
- ``demo``, ``demo_encrypted``, ``demo_docker`` and ``demo_migrate`` are the demos.
"""
