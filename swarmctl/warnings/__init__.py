"""Warnings about specs that the managers accept, but that may not do what their author wants.

Start with ``spec_warnings``, which finds settings without an effect. No module here sends
requests: callers pass in what they know about the cluster.

- ``label_warnings`` checks the ``overswarm.*`` labels.
- ``access_warnings`` notices an update that lifts a restriction, and ``dropped_labels`` one that
  resumes a schedule or lets a service leave its data.
- ``policy`` finds rules that protect less, or allow less, than they seem to. ``policy_clients``
  explains why a selector matches nothing.
- ``raft_settings`` lists the settings of a swarm that managers do not use.
- ``traefik`` finds services that Traefik may fail to reach.
"""
