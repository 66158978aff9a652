"""Which mounts write to the same data."""

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import Mount
from swarm.storage import storage_of


def bind(source, target="/data", **fields):
    return Mount(type="MOUNT_TYPE_BIND", source=source, target=target, **fields)


def volume(name, subpath="", **options):
    settings = {"subpath": subpath, "driver_config": {"options": options}}
    return Mount(type="MOUNT_TYPE_VOLUME", source=name, target="/data", volume_options=settings)


def nfs(name, address, export):
    return volume(name, type="nfs", o=f"rw,addr={address}", device=f":{export}")


PAIRS = {
    "one volume": (volume("data"), volume("data"), True),
    "similar names": (volume("data"), volume("data2"), False),
    "a volume and its subpath": (volume("data"), volume("data", "a"), True),
    "two subpaths": (volume("data", "a"), volume("data", "ab"), False),
    "anonymous volumes": (volume(""), volume(""), False),
    "memory": (volume("t", type="tmpfs"), volume("t", type="tmpfs"), False),
    "two spellings": (bind("/srv/shop/data"), bind("//etc/../srv/./shop/data/", "/db"), True),
    "a reader": (bind("/srv/data"), bind("/srv/data", read_only=True), False),
    "similar paths": (bind("/srv/shop/data"), bind("/srv/shop/data2"), False),
    "a volume that binds": (volume("v", o="rw,bind", device="/srv/d/"), bind("/srv/d"), True),
    "a subdirectory": (bind("/srv/pg", "/var/pg"), bind("/srv/pg/data", "/var/pg/data"), True),
    "a backup of the parent": (bind("/srv/shop", "/backup"), bind("/srv/shop/data"), False),
    "a backup of all projects": (bind("/srv"), bind("/srv/shop/data"), False),
    "one export": (nfs("a", "192.0.2.1", "/db"), nfs("b", "192.0.2.1", "/db/"), True),
    "two servers": (nfs("a", "192.0.2.1", "/db"), nfs("b", "192.0.2.2", "/db"), False),
}


@pytest.mark.parametrize("name", PAIRS)
def test_overlap(name):
    first, second, expected = PAIRS[name]
    for one, other in ((first, second), (second, first)):
        assert any(a.overlaps(b) for a in storage_of(one) for b in storage_of(other)) is expected


@pytest.mark.parametrize(
    "path",
    [
        *("/", "/etc/localtime", "/var/run/docker.sock", "/srv/app/php.socket", "/var/log/nginx"),
        *("/var/lib/docker/", "/lib/modules", "/srv/../dev/shm"),
    ],
)
def test_system_paths_and_sockets_are_no_data(path):
    assert not list(storage_of(bind(path)))
