"""dockerd's rules for finding its data, in the versions and setups that no lab has."""

import pytest

from swarmctl.migrate.launch import Launch, WouldNotStartError
from swarmctl.migrate.options import Options
from swarmctl.migrate.storage import Storage

ON = {"features": {"containerd-snapshotter": True}}
V29 = {"ServerVersion": "29.1.0"}
SNAPSHOTS = {
    "Driver": "overlayfs",
    "DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]],
}
REMAPPED = {"SecurityOptions": ["name=userns"], "DockerRootDir": "/var/lib/docker/1000.1000"}
ZFS = {"Driver": "zfs", "DriverStatus": [["Parent Dataset", "tank/a"]]}
THIN = {"Driver": "devicemapper", "DriverStatus": [["Pool Name", "thin"]]}


def containerd(address="/run/docker/containerd/containerd.sock", namespace="moby"):
    return {"Containerd": {"Address": address, "Namespaces": {"Containers": namespace}}}


@pytest.mark.parametrize(
    ("running", "settings", "refusal"),
    [
        ({}, {}, ""),
        ({}, ON, "image store"),
        ({}, "--feature containerd-snapshotter", "image store"),
        ({}, "--feature=containerd-snapshotter=false", ""),
        ({"ServerVersion": "20.10.24"}, ON, ""),
        (SNAPSHOTS, {}, "image store"),
        (SNAPSHOTS | {"Driver": "native"}, ON, "native to overlayfs"),
        (V29, {}, ""),
        (V29 | SNAPSHOTS, {}, ""),
        (V29 | SNAPSHOTS, "-s overlay2", "image store"),
        (V29 | SNAPSHOTS | {"Stale": "overlay2"}, {}, "image store"),
        (V29 | {"Driver": "vfs"}, {}, "image store"),
        ({"Stale": "btrfs"}, {}, "overlay2 and btrfs"),
        ({"Driver": "vfs", "Stale": "overlay2"}, {}, "vfs to overlay2"),
        ({"DockerRootDir": "/srv/docker"}, {}, "data-root"),
        ({"DockerRootDir": "/srv/docker"}, "-g /srv/docker/", ""),
        ({}, {"exec-root": "/run/other"}, "exec-root"),
        (REMAPPED | containerd(namespace="moby-1000.1000"), {"userns-remap": "default"}, ""),
        (REMAPPED | containerd() | {"ServerVersion": "25.0.5"}, "--userns-remap default", ""),
        (REMAPPED, {"userns-remap": "other:other"}, "1000.1000 to 2000.2000"),
        (REMAPPED, {}, "userns-remap"),
        ({}, {"userns-remap": "root"}, ""),
        (containerd("/run/a.sock"), {}, "containerd changes"),
        (containerd("/run/a.sock"), "--containerd=unix:///run/a.sock", ""),
        (containerd(namespace="other"), {}, "other to moby"),
        (ZFS, "--storage-opt zfs.fsname=tank/a", ""),
        (ZFS, "--storage-opt zfs.fsname=tank/b", "zfs.fsname"),
        (ZFS | {"DockerRootDir": "/"}, "--data-root=/", "zfs.fsname"),
        (THIN, {"storage-opts": ["dm.thinpooldev=/dev/mapper/thin"]}, ""),
        (THIN, {}, "thin to none"),
    ],
)
def test_the_next_start_must_use_the_same_data(tmp_path, running, settings, refusal):
    """``Stale`` names a driver that has left a directory behind."""
    info = {"ServerVersion": "28.5.2", "Driver": "overlay2", "DockerRootDir": "/var/lib/docker"}
    info |= running
    for driver in filter(None, (info["Driver"], info.pop("Stale", ""))):
        (tmp_path / info["DockerRootDir"][1:] / driver / "layer").mkdir(parents=True)
    (tmp_path / "etc").mkdir()
    for name in ("subuid", "subgid"):
        (tmp_path / "etc" / name).write_text("other:2000:10\ndockremap:1000:10\n")
    options = Options(settings.split(), {}) if isinstance(settings, str) else Options([], settings)
    launch = Launch(program=tmp_path, arguments=(), environment={}, directory=tmp_path)
    container = {"NetworkSettings": {"SandboxKey": "/var/run/docker/netns/1"}, "State": {"Pid": 9}}
    storage = Storage(info, tmp_path, launch, options)
    if refusal:
        with pytest.raises(WouldNotStartError, match=refusal):
            storage.check([container])
    else:
        storage.check([container])
        assert storage.next_driver() == info["Driver"]
