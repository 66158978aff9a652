"""What any release has stored opens after a reboot, and so do its backups."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from functools import partial

import pytest
from support.docker.image_stores import Blob, layer, load
from support.docker.mixed import engine_lab
from support.lab import releases
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.majority import await_managers
from support.lab.reboots import cut_power
from support.lab.releases import Release, source_of
from support.lab.stored_objects import LOG_FORMATS, SERVER, StoredObjects
from support.ssh.labs import ssh_lab
from support.store.etcd import lab_etcd
from support.waiting import eventually

from swarm.api.overswarm.v1.store_pb2 import StoreSnapshot
from swarm.images.reference import parse
from swarmctl.lab.engine import destroy_engines, start_engines
from swarmctl.lab.image import busybox_image

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(400)]

NO_NEW_FORMAT = {releases.V0_6, releases.V0_9, releases.V0_10, releases.V0_12}
SETTINGS = 'hostname = "renamed"\ngossip-timing = "local"\n'


def reboot(lab, *hosts):
    cut_power(lab, hosts)
    assert {source_of(lab, host) for host in hosts} == {releases.PROJECT}
    lab.await_ready("m1", len(hosts))


def each_release():
    for commit in LOG_FORMATS:
        log = "etcd" if commit == releases.V0_1 else "raft"
        yield pytest.param(commit, log, marks=[pytest.mark.release] * (commit in NO_NEW_FORMAT))
    yield pytest.param(releases.V0_1, "raft", marks=pytest.mark.release)
    yield pytest.param(releases.LAST, "etcd", marks=pytest.mark.release)


@pytest.mark.parametrize(("commit", "log"), list(each_release()))
def test_a_managers_state_and_its_backup(commit, log, tmp_path):
    release = Release.extract(commit, tmp_path / commit)
    has_backups = commit != releases.V0_1_INITIAL
    node = "renamed" if LOG_FORMATS[commit] >= 1 else "m1"
    with clean_lab("stored") as lab, ExitStack() as cleanup:
        if node == "renamed":
            lab.state.config("m1").parent.mkdir(parents=True)
            lab.state.config("m1").write_text(SETTINGS)
        with release.daemons():
            lab.build(["m1"])
        url = ""
        if log == "etcd":
            lab.add_bare("e1")
            url = cleanup.enter_context(lab_etcd(lab, ["e1"])).url
        lab.form(["m1"], log=url)
        assert source_of(lab, "m1") == release.source
        cluster, objects = Cluster(lab), StoredObjects(release, lab, node, tmp_path)
        backup = objects.backup_arguments("old")
        objects.create(replicas=1)
        release.process(lab, "m1", "run", "-d", "--name=box", "--network=blue", *SERVER)
        before = objects.read()
        if has_backups:
            release.swarm(lab, "m1", "backup", *backup)
            state = objects.backup_state("old")
            assert StoreSnapshot.FromString(state.snapshot).format == LOG_FORMATS[commit]

        reboot(lab, "m1")
        assert objects.read() == before
        assert cluster.swarm("m1", "node", "ls", "--format={{.Hostname}}").split() == [node]
        assert cluster.eventually_fetches("m1", "blue", "http://web:8000/hostname")
        objects.check_lease()
        objects.check_in_use()

        if has_backups:
            cluster.swarm("m1", "leave", "--force")
            cluster.swarm("m1", "restore", *backup)
            assert objects.read().items() >= before.items()
            objects.check_in_use()


@pytest.mark.release
def test_three_managers_and_a_worker_skip_releases_together(tmp_path):
    release = Release.extract(releases.V0_5, tmp_path / releases.V0_5)
    hosts = ("m1", "m2", "m3", "w1")
    with clean_lab("skip") as lab:
        with release.daemons():
            lab.build(hosts)
        lab.form(hosts)
        objects = StoredObjects(release, lab, "w1", tmp_path)
        objects.create(replicas=2)
        before = objects.read()

        reboot(lab, *hosts)
        await_managers(lab, "m1", 3)
        assert objects.read() == before
        objects.check_in_use()


@pytest.mark.interop
def test_the_managers_images(tmp_path):
    release = Release.extract(releases.V0_5, tmp_path / releases.V0_5)
    with engine_lab("stimg") as lab:
        with release.daemons():
            lab.up(managers=1, workers=0)
        engine = start_engines(lab, ["m1"])["m1"]
        swarm = partial(Cluster(lab).swarm, "m1")
        try:
            load(lab, "m1", "app:latest", [Blob.of(busybox_image("app")), layer("own", b"kept")])
            reference = release.swarm(lab, "m1", "image", "push", "app").strip()
            engine.docker("rmi", "--force", engine.docker("images", "-q", "app").strip())

            cut_power(lab, ["m1"])
            engine.start()
            lab.await_ready("m1", 1)
            assert parse(reference).local_tag not in engine.docker("images")
            image = ("--image", reference, "--stop-signal=KILL", "--entrypoint=")
            swarm("service", "create", "--name=app", *image, "--", "sleep", "600")
            read = partial(lab.run, "m1", "swarm", "service", "exec", "app", "cat", "/own")
            eventually(lambda: read().stdout, "kept")
        finally:
            destroy_engines([engine])


SITE = """
name: site
services:
  web:
    image: busybox
    pull_policy: never
    restart: always
    command: sleep 600
    stop_signal: SIGKILL
    volumes: ["./www:/www:ro"]
    secrets: [key]
    deploy: {update_config: {monitor: 100ms}}
secrets: {key: {file: key}}
"""


@pytest.mark.interop
def test_a_projects_releases_and_the_files_that_travel_with_them(tmp_path):
    release = Release.extract(releases.V0_13, tmp_path / releases.V0_13)
    with ExitStack() as cleanup:
        with release.daemons():
            office = cleanup.enter_context(ssh_lab("strel"))
        lab, laptop = office.lab, office.add_laptop()
        laptop.copy(release.source, "release")
        laptop.variables["PYTHONPATH"] = str(laptop.account.home / "release")
        script = "from swarm.release import VERSION; print(VERSION)"
        assert laptop.run(f"{sys.executable} -c '{script}'").stdout == "0.13.0\n"
        laptop.write("site/compose.yaml", SITE)
        laptop.write("site/key", "key\n")
        for version in "12":
            laptop.write("site/www/page", f"page {version}\n")
            laptop.run("cd site; swarm deploy")
        history = ("compose", "-p", "site", "releases", "--format={{.Number}} {{.Outcome}}")
        before = release.swarm(lab, "m1", *history)
        assert before == "2 succeeded\n1 succeeded\n"

        cut_power(lab, ["m1"])
        office.hosts.engines["m1"].start()
        lab.await_ready("m1", 1)
        swarm = partial(Cluster(lab).swarm, "m1")
        files = ("swarm", "service", "exec", "site_web", "cat", "/www/page", "/run/secrets/key")
        assert swarm(*history) == before
        eventually(lambda: lab.run("m1", *files).stdout, "page 2\nkey\n")
        swarm("compose", "-p", "site", "rollback", "1")
        eventually(lambda: lab.run("m1", *files).stdout, "page 1\nkey\n")
