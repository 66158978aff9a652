"""Missing cgroup controllers, with the files of the hosts that lack them."""

import pytest

from agent.runtime.bundle import check_controllers
from agent.runtime.spec import Limits
from swarm.errors import HostError
from swarm.linux import cgroups
from swarmctl.diagnose.local.host import check_cgroups

V2 = "sys/fs/cgroup/cgroup.controllers"
PI = {
    V2: "cpuset cpu io pids\n",
    "proc/device-tree/model": "Raspberry Pi 5 Model B Rev 1.0\0",
    "proc/cmdline": "reboot=w cgroup_disable=memory rootwait\n",
    "boot/cmdline.txt": "",
}


def version_1(*names):
    return {f"sys/fs/cgroup/{name}/cgroup.procs": "" for name in names}


@pytest.fixture
def host(tmp_path, monkeypatch):
    def write(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    return write


@pytest.mark.parametrize(
    "files", [{}, {V2: "cpu memory pids\n"}, version_1("cpu", "memory", "pids")]
)
def test_nothing_is_reported_unless_it_is_known_to_be_missing(host, files):
    host(files)
    assert not list(check_cgroups())


@pytest.mark.parametrize(
    ("files", "name", "remedy"),
    [
        (PI, "memory", "cgroup_enable=memory' to the only line of /boot/cmdline.txt"),
        (PI | {"boot/firmware/cmdline.txt": ""}, "memory", "of /boot/firmware/cmdline.txt"),
        (
            {V2: "cpu memory\n", "proc/cmdline": "ro cgroup_disable=io,pids\n"},
            "pids",
            "remove cgroup_disable=io,pids from",
        ),
        (version_1("cpuset", "memory", "pids"), "cpu", "CONFIG_CFS_BANDWIDTH"),
    ],
)
def test_the_remedy_fits_the_cause(host, files, name, remedy):
    host(files)
    (check,) = check_cgroups()
    assert f"the {name} cgroup" in check.text
    assert remedy in check.fix


def test_only_a_limit_that_needs_the_controller_is_blamed(host):
    host(PI)
    check_controllers(Limits(nano_cpus=10**9, pids=10))
    with pytest.raises(HostError, match="cgroup_enable=memory"):
        check_controllers(Limits(memory=1 << 30))
