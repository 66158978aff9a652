"""Converts the files of a Docker manager to a state that our managers can restore.

``swarm migrate`` runs this package as a process of its own (``__main__``), so that no other process loads its
libraries. It only reads. From the bottom up:

- ``sealing``: the encryption of records, and the keys in the node's key file;
- ``wal``: the framing and the checksums of the log;
- ``docker_state``: snapshot and log, applied to get the swarm's objects;
- ``convert``: the objects in our store, and what our validation says about each of them;
- ``report``: what ``swarm migrate check`` shows.

``docs/start/migrate.md`` describes the procedure, and ``proto/overswarm/dockerd/raft.proto`` the files.
"""
