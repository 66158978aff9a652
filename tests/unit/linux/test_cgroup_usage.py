"""What a container uses, read from the files of cgroup v1 and v2."""

import pytest

from swarm.linux import cgroups
from swarm.linux.cgroup_usage import ContainerCgroups

ID = "a" * 64
VERSION_1 = {
    "cpuacct/cpuacct.usage": "1500000000",
    "cpu/cpu.cfs_quota_us": "25000",
    "cpu/cpu.cfs_period_us": "50000",
    "memory/memory.usage_in_bytes": "900",
    "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 200",
    "memory/memory.limit_in_bytes": "4096",
    "blkio/blkio.throttle.io_service_bytes_recursive": (
        "8:0 Read 1\n8:0 Write 20\n8:0 Total 21\n8:16 Read 2\n8:16 Write 0\nTotal 23"
    ),
    "pids/pids.current": "7",
}
VERSION_2 = {
    "/cpu.stat": "usage_usec 1500000\nuser_usec 3",
    "/cpu.max": "25000 50000",
    "/memory.current": "900",
    "/memory.stat": "active_file 1\ninactive_file 200",
    "/memory.max": "4096",
    "/io.stat": "8:0 rbytes=1 wbytes=20 rios=9\n7:0 \n8:16 rbytes=2 wbytes=0",
    "/pids.current": "7",
}
MEMBER_1 = "4:pids:/{0}\n3:blkio:/{0}\n2:memory:/{0}\n1:cpu,cpuacct:/{0}\n0::/{0}\n"
MEMBER_2 = "0::/{0}\n"
BOTH = pytest.mark.parametrize(("files", "member"), [(VERSION_1, MEMBER_1), (VERSION_2, MEMBER_2)])


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)

    def read(files, member, cgroup=f"docker/{ID}", below=""):
        for name, text in files.items():
            controller, _, file = name.partition("/")
            path = tmp_path / cgroups.MOUNT / controller / cgroup / file
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")
        own = ContainerCgroups(member.format(cgroup + below), ID)
        cpu = own.cpu_seconds(), own.cpu_limit()
        return *cpu, own.memory(), own.memory_limit(), own.block_io(), own.pids()

    return read


@BOTH
@pytest.mark.parametrize(
    ("cgroup", "below"),
    [
        (f"docker/{ID}", ""),
        (f"system.slice/docker-{ID}.scope", "/init.scope"),
        (f"machine.slice/libpod-{ID}.scope", "/container"),
        (f"system.slice:docker:{ID}", f"/docker/{'b' * 64}"),
        (f"overswarm-{ID}", ""),
    ],
)
def test_the_whole_container_counts(read, files, member, cgroup, below):
    assert read(files, member, cgroup, below) == (1.5, 0.5, 700, 4096, (3, 20), 7)


@BOTH
def test_a_shared_cgroup_is_not_taken_for_the_containers(read, files, member):
    assert read(files, member, cgroup="") == (None,) * 6


@BOTH
def test_a_missing_controller_is_unknown(read, files, member):
    files = {name: text for name, text in files.items() if "memory" not in name}
    member = member.replace("2:memory:/{0}\n", "")
    assert read(files, member) == (1.5, 0.5, None, None, (3, 20), 7)


def test_no_limits(read):
    assert read(VERSION_1 | {"cpu/cpu.cfs_quota_us": "-1"}, MEMBER_1)[1] == 0
    figures = read(VERSION_2 | {"/cpu.max": "max 100000", "/memory.max": "max"}, MEMBER_2)
    assert (figures[1], figures[3]) == (0, 2**63)


def test_memory_is_never_negative(read):
    assert read(VERSION_2 | {"/memory.current": "150"}, MEMBER_2)[2] == 150
