"""Commands on the Docker socket while the package is installed again or removed, under systemd."""

from __future__ import annotations

import pytest
from support.application import images
from support.hosts.systemd_hosts import booted_hosts

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1200),
]

INSTALL = "dpkg --force-unsafe-io -i overswarm.deb"
API_PROCESSES = "pgrep -f 'swarmctl[.]engineapi'"
CONTENT = "select count(*), sum(hashtext(value)) from items"
HALTING = """{
  dd bs=1M count=4 iflag=fullblock status=none; touch $0.ready
  timeout 900 sh -c 'until [ -e go ]; do sleep 0.2; done'; cat
}"""
"""A filter that stops after about a third of the dump, until the file ``go`` exists."""


def import_postgres(host):
    for name in ("base", "postgres"):
        host.run("mkdir -p image; tar -xC image", (images.cache() / f"{name}.tar").read_bytes())
    host.run("tar -cC image . | docker import - postgres")


def begin(host, name, script):
    """Run a script in the background. Its exit status goes to ``NAME.status``."""
    host.run(f"cat > {name}", f"set -o pipefail\n{script}\necho $? > $0.status".encode())
    host.run(f"systemd-run --collect --same-dir bash {name}")


def status_of(host, name):
    host.until(f"test -s {name}.status")
    return int(host.run(f"cat {name}.status"))


def query(host, database, statement):
    return host.run(f"docker exec db psql -At -d {database} -c '{statement}'")


@pytest.fixture
def host(host_image, package, tmp_path):
    with booted_hosts("dump", ("m1",), host_image, tmp_path) as (host,):
        host.run(f"cat > overswarm.deb; {INSTALL}", package.read_bytes())
        host.run(f"swarm init --advertise-addr {host.address}; swarm docker-socket on")
        import_postgres(host)
        host.run(
            "docker run -d --name db --network none -u postgres --tmpfs /data:mode=777"
            " -e PGDATA=/data/db postgres sh -c 'initdb --no-sync && exec postgres'"
        )
        host.until("docker exec db psql -c 'create database restored'")
        rows = "select n, md5(n::text) as value from generate_series(1, 300000) n"
        query(host, "postgres", f"create table items as {rows}")
        yield host


def test_a_dump_and_a_restore_survive_an_installation_and_a_removal_leaves_nothing(host):
    dump = "exec db pg_dump | grep -v '^.*restrict '"  # These lines have a random key.
    host.run(f"docker -H unix:///run/docker-engine.sock {dump} > control.sql")
    begin(host, "events", "docker events > events.txt")
    begin(host, "dump", f"docker {dump} | {HALTING} > dump.sql")
    psql = "docker exec -i db psql -1 -v ON_ERROR_STOP=1 -d restored"
    begin(host, "restore", f"{HALTING} < control.sql | {psql}")
    begin(host, "endless", "docker exec db sh -c 'echo open; sleep 900' > endless.txt")
    host.until("ls dump.ready restore.ready; cat endless.txt", "open")
    host.until("docker exec db true; cat events.txt", "exec_start")

    for step in (INSTALL, "systemctl kill --kill-who=main -s KILL swarm"):
        (before,) = host.run(API_PROCESSES).split()
        host.run(step)
        host.until(f"[ ! -e /proc/{before} ]; docker node ls")
    assert host.run("find . -name '*.status'; touch go") == ""
    assert [status_of(host, "dump"), status_of(host, "restore")] == [0, 0]
    host.run("cmp control.sql dump.sql")
    assert query(host, "restored", CONTENT) == query(host, "postgres", CONTENT)
    host.until("cat events.txt", "hashtext")

    # An unfinished upload keeps a retired process alive beside the current one.
    half_an_archive = "tar -c control.sql | head -c 4M; touch $0.ready; sleep 900"
    begin(host, "upload", f"({half_an_archive}) | docker import -")
    host.until("ls upload.ready")
    host.run("systemctl restart swarm; docker ps")
    assert len(host.run(API_PROCESSES).split()) == 2
    host.run("dpkg --remove overswarm")
    assert host.attempt("pgrep -af '/usr/lib/[o]verswarm|[s]warm-keeper'").stdout == ""
    assert status_of(host, "endless") != 0
    assert status_of(host, "events") != 0
    assert query(host, "restored", CONTENT).startswith("300000|")
