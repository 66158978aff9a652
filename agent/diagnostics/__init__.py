"""Answers the queries of ``swarm trace``, ``doctor``, ``connectivity``, ``flows`` and ``stats``.

Queries arrive on the daemon's socket, or from other nodes through a manager and
:mod:`agent.api.leader_requests`. ``diagnostics.proto`` documents them.

- ``answers`` handles the queries. Start reading there.
- ``connections`` tests connectivity with real packets.
- ``survey`` describes the running tasks for the doctor, with ``task_interior`` and ``processes``.
  ``endpoints`` chooses the containers from which it tests them.
- ``packet_answers`` handles the doctor's test packets. ``packet_sender`` sends those of
  ``packet_format``, and ``watches`` follows them with ``watch_rules`` in a
  :mod:`~agent.dataplane.drivers.trace_table`.
- ``host_checks`` runs the doctor's checks of this host for another node.
- ``listeners`` lists a container's listening sockets.
- ``inventory`` finds the volumes and ports that a deployment asks about.
- ``foreign_answers`` reports the addresses and routes that containers have added. ``foreign`` reads
  them, and ``spoofing`` watches a router for source addresses that it drops.
- ``stats`` measures what tasks use, also for the metrics.
- ``stalls`` names the parts of the node that make no progress.
- ``announcements`` lists the tasks in the node's load balancer and DNS.
- ``disks`` measures the file systems of the node's state and of the container engine.
- ``kernel`` tests kernel features in a separate process.

:mod:`manager.rpc.diagnostics` relays the queries. Some answers come from the data plane:
:mod:`agent.dataplane.plan.examination` compares the kernel with the desired state,
:mod:`agent.dataplane.drivers.drops` finds the firewall rule that drops packets, and
:mod:`agent.dataplane.paths` probes plain and encrypted paths.

Routers do not record whose packets they drop, because that would add a rule to the path of every
packet. Instead, ``foreign`` reads the containers' links, addresses and routes when a query arrives.
A forged source address leaves no trace there, so the node also reads each router's count of reverse
path failures. If that has grown recently, or the network has IPv6, ``spoofing`` repeats the test in
a temporary table and records the senders. None of this runs between queries.
"""
