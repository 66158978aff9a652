"""The manager's gRPC API, served on port 2377 and on a private socket for the local agent.

Start reading in ``server``.

- ``server`` passes every call through ``access`` (who may call what) and ``forwarding`` (to the
  leader, which ``leader`` tracks) to its handler, and turns errors into gRPC statuses;
- ``services`` lists all services. Their handlers are in ``attachments``, ``backups``, ``ca``,
  ``control``, ``diagnostics``, ``dispatcher``, ``events``, ``exec``, ``health``, ``log_access``,
  ``logs`` (with ``log_position``), ``membership``, ``networks``, ``node_move``, ``policies``,
  ``ports``, ``nat_probe``, ``scheduler``, ``secrets``, ``service_names``, ``slots`` and
  ``watch``;
- ``direct_reads`` answers the list requests of the local API process without gRPC;
- ``scheduler_requests`` commits the requests of ``scheduler`` at most once;
- ``one_off`` creates and removes the jobs that ``exec`` needs for ``swarm service run``;
- ``node_volumes`` asks the nodes for a spec's volumes, so that ``volume_options`` can refuse
  options that would be ignored, and ``existing_data`` can start a replica where its data is;
- ``passwords`` hides registry passwords from schedulers, ``quota`` rate-limits workers, and
  ``audit`` logs changes;
- ``requests`` and ``filters`` are shared by the handlers.

To add an RPC, declare it with its access rule in ``proto/`` and add a method with the same name to
the handler of its service. The server does not start if a rule or a handler is missing.
"""
