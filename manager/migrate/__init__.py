"""Converts a Docker manager's files to a state that an Overswarm manager can restore.

``swarm migrate`` runs this package as a separate process, so that no other process loads its
libraries. Docker's files are never modified. Start reading in ``__main__``, which uses:

- ``sealing``: the encryption of records, and the keys in the node's key file;
- ``wal``: the framing and the checksums of the log;
- ``docker_state``: snapshot and log, applied to get the swarm's objects;
- ``convert``: validates the objects and adds them to Overswarm's store;
- ``network_defaults``: adds dockerd's default options to the networks;
- ``unfinished``: keeps restart delays, and explains updates in progress;
- ``report``: builds the output of ``swarm migrate check``.

``docs/docker-swarm/migrate.md`` describes the procedure, and ``proto/overswarm/dockerd/raft.proto``
the files.
"""
