"""Stores swarm images on the managers' disks, outside the replicated log.

- ``storage``: one manager's records and blobs.
- ``importer`` turns an image of this host's engine into blobs. It reads them from containerd
  (``content_store``) or has them exported (``engine``), through the sockets that ``host`` finds.
- ``replicator``: copies images between managers, and removes those that have expired.
- ``evacuation``: copies the images in use off a manager before it is demoted.
- ``transfers``: limits the concurrent downloads from this manager.

The RPCs are in ``manager.rpc.images``.
"""
