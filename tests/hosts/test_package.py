"""Tests the image on a bare system, and each package's lifecycle without Python or Docker."""

from __future__ import annotations

import contextlib
import hashlib
import re
import subprocess
from dataclasses import dataclass

import pytest
from support.hosts.systemd_hosts import SystemdHost, boot
from support.lab.labs import clean_lab
from support.lab.releases import PROJECT

from swarmctl.lab import hosts
from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import Host, LabState

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.xdist_group("package"),
]


@dataclass(frozen=True)
class Format:
    suffix: str
    install: str
    upgrade: str
    """To the same version, which runs the same scripts as any other upgrade."""
    remove: str
    purge: str = "rm -rf /var/lib/swarm; groupdel swarm"


DEB = Format("deb", "dpkg -i *.deb", "dpkg -i *.deb", "dpkg -r overswarm", "dpkg -P overswarm")
# On Debian, RPM's database knows none of the dependencies.
RPM = Format("rpm", "rpm -i --nodeps *.rpm", "rpm --reinstall --nodeps *.rpm", "rpm -e overswarm")
TARBALL = Format(
    "tar.gz",
    "tar -xf *.tar.gz; overswarm-*/install.sh",
    "overswarm-*/install.sh",
    "/usr/lib/overswarm/install.sh --remove",
)

INVENTORY = r"""
find /etc /usr /opt /var/lib /run /dev/shm -xdev \( -path /var/lib/dpkg -o -path /var/lib/systemd -o -path /run/systemd \) -prune \
  -o ! -type d -print -o -path '*swarm*' -print
ls /sys/class/net
nft list ruleset
getent group
ps -eo comm= | grep -E 'conmon|sleep|swarm|python' || true
"""  # noqa: E501
"""What is on a host, except for what dpkg and systemd write about themselves."""

DAEMON = "systemctl show -P MainPID swarm"
EXEMPT_FROM_NEEDRESTART = r"""perl -e '
  do $_ for </etc/needrestart/conf.d/*.conf>;
  while (($unit, $restart) = each %{$nrconf{override_rc}}) {
    print "$_=$restart" for grep /$unit/, qw(swarm.service swarmpit.service);
  }'"""
CONTAINERS = "pgrep -x sleep; swarm process ps -q"


@pytest.fixture(scope="module")
def prepared_host(package, host_image, tmp_path_factory):
    with clean_lab("life") as lab:
        state = LabState(lab.name)
        hosts.create_underlay(state)
        entry = Host(name="h1", role="bare", number=1)
        disk = tmp_path_factory.mktemp("h1")
        host = SystemdHost(state, entry, host_image, disk)
        for unit in ("docker.socket", "docker.service", "containerd.service"):
            (disk / "files/etc/systemd/system" / unit).symlink_to("/dev/null")
        try:
            boot(host)
            host.run(
                "echo 'man-db man-db/auto-update boolean false' | debconf-set-selections\n"
                "DEBIAN_FRONTEND=noninteractive dpkg -i /opt/tools/*.deb\n"
                "rm -r /usr/bin/python3* /usr/lib/python3* /usr/sbin/dockerd\n"
                "groupadd spare; groupdel spare"  # leaves backup files
            )
            for path in package.parent.glob("overswarm*"):
                host.run(f"cat > {path.name}", path.read_bytes())
            yield host
        finally:
            host.destroy()


@pytest.fixture
def host(prepared_host):
    """The host, on which a test must leave nothing behind."""
    before = set(prepared_host.run(INVENTORY).splitlines())
    yield prepared_host

    def changes():
        return set(prepared_host.run(INVENTORY).splitlines()) ^ before

    wait_until(lambda: not changes(), seconds=60, what=lambda: f"changed: {changes()}")


@pytest.mark.release
def test_the_image_is_built_and_restarts_under_traffic():
    command = [PROJECT / "deploy/testing/fresh.sh", "bash", "tests/support/image.sh"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert "==> passed" in done.stdout


@pytest.mark.parametrize(
    "kind",
    [DEB, *(pytest.param(kind, marks=pytest.mark.release) for kind in (RPM, TARBALL))],
    ids=lambda kind: kind.suffix,
)
def test_a_package_is_installed_upgraded_and_removed(kind, package, host):
    (file,) = package.parent.glob(f"*.{kind.suffix}")
    assert file.stat().st_size < 60_000_000
    checksum = hashlib.sha256(file.read_bytes()).hexdigest()
    assert f"{checksum}  {file.name}\n" in package.with_name("SHA256SUMS").read_text()
    with contextlib.ExitStack() as stack:
        stack.callback(host.attempt, kind.purge)
        stack.callback(host.attempt, kind.remove)
        host.run(kind.install)
        assert_started(host)
        assert host.run(EXEMPT_FROM_NEEDRESTART) == "swarm.service=0"
        assert host.run("stat -c %A /etc/swarm") == "drwxr-xr-x"
        host.run(f"swarm init --advertise-addr {host.address}")  # the daemon already answers
        host.run("swarm network create --attachable blue")
        for name in "ab":
            host.run(f"swarm process run -d --name {name} --network blue -- sleep 3600")
        if kind is DEB:  # all formats have the same files
            assert_documented(host)

        refuse_an_old_release(host, kind)
        upgrade_under_traffic(host, kind)
        if kind is DEB:
            end_a_crash_loop(host)

        node = host.run("swarm info --format '{{.NodeID}}'") if kind is DEB else ""
        host.run(kind.remove)
        host.until("! pgrep -x 'conmon|sleep'")
        host.run("test -e /var/lib/swarm/node.json; test ! -e /usr/lib/overswarm")
        if kind is DEB:
            install_without_optional_packages(host)
            assert host.run("swarm info --format '{{.NodeID}}'") == node


def assert_started(host):
    assert host.run("systemctl is-active swarm.socket swarm").split() == ["active"] * 2
    assert host.run("systemctl is-enabled swarm.socket swarm").split() == ["enabled"] * 2


def assert_documented(host):
    host.run("systemd-analyze verify swarm.service swarm.socket")
    assert "Initialize a swarm" in host.run("man -P cat swarm-init")
    documents = "docs/README.md deploy/examples/shop/stack.yml deploy/monitoring/alerts.yml"
    host.run(f"cd /usr/share/doc/overswarm && ls {documents}")
    bash = r"""
        . /usr/share/bash-completion/completions/swarm; COMP_WORDS=(swarm netw); COMP_CWORD=1
        $(complete -p swarm | sed "s/.*-F \([^ ]*\).*/\1/") swarm; echo ${COMPREPLY[*]}"""
    assert host.run(f"bash -ic '{bash}' 2>/dev/null") == "network"
    host.run("""zsh -c 'autoload -U compinit; compinit -u; [ -n "$_comps[swarm]" ]'""")
    assert "network" in host.run("""fish -c "complete --do-complete 'swarm netw'" """)

    bundled = host.run("cat /usr/lib/overswarm/BUNDLED")
    locked = (PROJECT / "deploy/requirements-run.txt").read_text()
    for name, version in re.findall(r"(?m)^(\S+)==(\S+) \\", locked):
        assert re.search(rf"(?m)^{name} +{version} +PyPI +\S", bundled), name
    assert re.search(r"(?m)^python +3\.\S+ +conda-forge +Python-2\.0", bundled)
    assert re.search(r"(?m)^openssl +\d\S+ +conda-forge +Apache-2\.0", bundled)
    assert re.search(r"(?m)^libbpf1 +\d\S+ +Debian +LGPL", bundled)
    host.run("cd /usr/lib/overswarm/share/licenses && ls libbpf1/copyright libelf1/LGPL-3")


def refuse_an_old_release(host, kind):
    """The package changes nothing if the run directory records a release that is too old."""
    installed = f"{DAEMON}; stat -c %i /usr/lib/overswarm/bin/swarm; {CONTAINERS}"
    before, record = host.run(installed), host.run("cat /run/swarm/daemon.lock")
    host.run("printf '1 0.1.0' > /run/swarm/daemon.lock")
    refused = host.attempt(kind.upgrade)
    host.run("cat > /run/swarm/daemon.lock", record.encode())
    assert refused.returncode
    assert "error: a release before" in refused.stdout
    assert host.run(installed) == before


def upgrade_under_traffic(host, kind):
    """The daemon is disabled but running, and must stay so."""
    host.run("systemctl disable swarm.socket swarm.service")
    daemon, containers = host.run(DAEMON), host.run(CONTAINERS)
    address = host.run("swarm process exec a -- getent ahostsv4 b").split()[0]
    server = host.run("pgrep -o -x sleep")
    # Each ping waits for its answer, so none is in flight at the end.
    host.run(
        f"""rm -f done lost; while [ ! -e done ]; do
          nsenter --net --target {server} busybox ping -q -c 1 -W 20 {address} >/dev/null || echo lost >> lost
          sleep 0.05
        done &
        trap 'touch done; wait' EXIT
        {kind.upgrade} 2>upgrade.err || {{ cat upgrade.err >&2; false; }}"""  # noqa: E501
    )
    host.run("test ! -e lost")
    assert "still be activated" not in host.run("cat upgrade.err")
    assert host.run(DAEMON) not in {daemon, "0"}
    assert host.run(CONTAINERS) == containers
    assert host.attempt("systemctl is-enabled swarm").stdout == "disabled"
    host.run("systemctl enable swarm.socket swarm.service")


def end_a_crash_loop(host):
    """A restart by the operator clears the record of crashes, although no daemon stops cleanly."""
    crash = "systemctl kill --kill-who=main -s KILL swarm"
    count = "wc -w < /run/swarm/daemon.starts"
    host.run(crash)
    host.until(f"[ $({count}) = 2 ] && systemctl is-active swarm")
    host.run(f"{crash}; systemctl restart swarm")
    assert host.run(count) == "1"


def install_without_optional_packages(host):
    files = host.run(
        "ls /usr/bin/conmon /usr/bin/crun /usr/bin/tini-static /usr/lib/*/libbpf.so.1*"
    )
    with contextlib.ExitStack() as stack:
        for path in files.split():
            host.run(f"mv {path} {path.replace('/', '-')[1:]}")
            stack.callback(host.run, f"mv {path.replace('/', '-')[1:]} {path}")
        host.run(DEB.install)
        assert_started(host)
        host.until("swarm network create green")
        maps = f"cat /proc/{host.run(DAEMON)}/maps"
        for library in ("libbpf.so.1", "libelf.so.1"):
            host.until(maps, f"/usr/lib/overswarm/lib/{library}")
        assert "libbpf" not in host.attempt("swarm doctor").stdout
        advice = "apt-get install conmon crun tini"
        assert advice in host.attempt("swarm doctor").stdout
        assert advice in host.attempt("swarm process run --rm -- echo").stdout
