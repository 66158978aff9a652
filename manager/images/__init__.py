"""Stores swarm images on the managers' disks, outside the replicated log.

- ``storage``: one manager's records and blobs.
- ``engine`` exports an image from this host's engine, and ``importer`` turns that into blobs.
- ``replicator``: copies images between managers, and removes those that have expired.
- ``evacuation``: copies the images in use off a manager before it is demoted.
- ``transfers``: limits the concurrent downloads from this manager.

The RPCs are in ``manager.rpc.images``.
"""
