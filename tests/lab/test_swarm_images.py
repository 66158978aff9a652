"""Images from the managers, with both of Docker's image stores and with Podman."""

from __future__ import annotations

import gzip
import json
from contextlib import ExitStack
from functools import partial

import pytest
from support.application.images import Blob
from support.docker.image_stores import (
    ARCHITECTURE,
    config_of,
    docker,
    engine_with,
    layer,
    load,
    load_variants,
)
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster
from support.lab.majority import await_managers
from support.lab.releases import stop
from support.waiting import eventually

from swarm.api.overswarm.v1.images_pb2 import ImageRecord
from swarm.contract import DAEMON_SOCKET
from swarm.images.reference import parse
from swarmctl.cli.api import Api
from swarmctl.cli.deploy.old_images import free_old_images, free_replaced_images, tag_built_image
from swarmctl.images import push_image, reference_of
from swarmctl.lab.image import busybox_image

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STORES = {"m1": "containerd", "m2": "vfs", "w1": "podman"}


@pytest.fixture(scope="module")
def cluster():
    with engine_lab("simg") as lab, ExitStack() as engines:
        lab.forks_daemons = True
        lab.build(list(STORES))
        for host, store in STORES.items():
            engines.enter_context(engine_with(lab, host, store))
        lab.form(list(STORES))
        yield Cluster(lab)


@pytest.fixture(autouse=True)
def _remove_services(cluster):
    yield
    if services := cluster.swarm("m1", "service", "ls", "-q").split():
        cluster.swarm("m1", "service", "rm", *services)


def layers_of(name, version="1"):
    repeated = layer("repeated", b"")
    return [Blob.of(busybox_image(name)), repeated, repeated, layer("version", version.encode())]


def push(cluster, host, name, version="1"):
    load(cluster.lab, host, f"{name}:latest", layers_of(name, version))
    return cluster.swarm(host, "image", "push", name).strip()


def create(cluster, name, reference, *options):
    options += ("--mode=global", "--update-parallelism=0", f"--name={name}")
    result = cluster.lab.run("m1", "docker", "service", "create", "-d", *options, reference)
    assert (result.returncode, result.stderr) == (0, "")  # no warning about a registry


def tasks(cluster, name):
    form = "--format={{.Image}} {{.CurrentState}} {{.Error}}"
    return cluster.swarm("m1", "service", "ps", "--no-trunc", form, name)


def await_version(cluster, name, reference, version):
    eventually(lambda: tasks(cluster, name), lambda text: text.count(f"{reference} Running") == 3)
    assert "Rejected" not in tasks(cluster, name)
    for host in STORES:
        container = docker(cluster.lab, host, "ps", "-q", f"--filter=name={name}")
        assert docker(cluster.lab, host, "exec", container, "cat", "/version") == version


def listed(cluster):
    lines = cluster.swarm("m1", "image", "ls", "--format=json").splitlines()
    return {row["Reference"]: row for row in map(json.loads, lines)}


def tags(cluster, host):
    return set(docker(cluster.lab, host, "images", "--format={{.Repository}}:{{.Tag}}").split())


def fetched_layers(cluster, host, reference):
    log = cluster.lab.state.log(host).read_text().splitlines()
    (loaded,) = (line for line in log if "image.loaded" in line and reference in line)
    return json.loads(loaded)["fetched_layers"]


def restart(cluster, host):
    stop(cluster.lab, host)
    cluster.lab.start(host)
    cluster.lab.await_ready("m1", len(STORES))


def test_every_store_runs_an_image_and_fetches_only_the_new_layer_of_an_update(cluster):
    first = push(cluster, "m1", "web")
    create(cluster, "web", first)
    await_version(cluster, "web", first, "1")

    second = push(cluster, "m1", "web", "2")
    docker(cluster.lab, "m1", "rmi", "web")
    cluster.swarm("m1", "service", "update", "-d", f"--image={second}", "web")
    await_version(cluster, "web", second, "2")
    for host in STORES:
        assert fetched_layers(cluster, host, second) == 1, host
        assert not (cluster.lab.state.state_dir(host) / "downloads" / parse(second).digest).exists()

    assert listed(cluster)[first]["Copies"] == "2/2 (m1, m2)"
    assert "needed for a rollback" in cluster.attempt("m2", "image", "rm", first).stderr


@pytest.mark.release
def test_layers_of_an_image_that_was_loaded_in_part_are_not_fetched_again(cluster):
    layers = layers_of("growing")
    for release in ("1", "2", "3"):
        layers.append(layer(f"release{release}", b""))
        load(cluster.lab, "m2", "growing:latest", layers)
        reference = cluster.swarm("m2", "image", "push", "growing").strip()
        if release == "3":
            restart(cluster, "m1")
        create(cluster, f"growing{release}", reference, "--constraint=node.hostname==m1")
        eventually(partial(tasks, cluster, f"growing{release}"), lambda text: "Running" in text)
    assert fetched_layers(cluster, "m1", reference) == 1


@pytest.mark.release
def test_the_reference_depends_only_on_the_content(cluster):
    load(cluster.lab, "m1", "example.com:5000/same:7", layers_of("same"))
    with cluster.lab.client("m1") as client:
        planned = reference_of(client, "example.com:5000/same:7")
    assert planned not in listed(cluster)
    assert parse(planned).digest == config_of(layers_of("same")).digest
    assert push(cluster, "m2", "same") == planned
    assert cluster.swarm("m2", "image", "push", parse(planned).digest[:12]).strip() == planned


def test_every_engine_runs_a_one_off_task(cluster):
    reference = push(cluster, "m1", "tool")
    cluster.swarm("m1", "service", "create", "--name=tool", "--replicas=0", f"--image={reference}")
    command = ("sh", "-c", "cat /version -; echo error >&2; exit 3")
    for host in STORES:
        words = ("swarm", "service", "run", "--entrypoint=", f"tool.{host}", *command)
        result = cluster.lab.run("m1", *words, stdin="input")
        assert (result.returncode, result.stdout, result.stderr) == (3, "1input", "error\n"), host


def test_an_image_for_another_architecture_is_not_placed(cluster):
    load(cluster.lab, "m1", "foreign:latest", [layer("foreign", b"")], "s390x")
    reference = cluster.swarm("m1", "image", "push", "foreign").strip()
    cluster.swarm("m1", "service", "create", "-d", "--name=foreign", f"--image={reference}")
    expected = "unsupported image on 3 nodes: it cannot run an image for s390x"
    eventually(lambda: tasks(cluster, "foreign"), lambda text: expected in text)


def test_from_containerd_any_platform_is_pushed_and_only_new_layers_are_read(cluster):
    def pushed(name, *options):
        return parse(cluster.swarm("m1", "image", "push", *options, name).strip())

    variants = {name: [layer("variant", name.encode())] for name in (ARCHITECTURE, "s390x")}
    load_variants(cluster.lab, "m1", "both:latest", variants, ())
    assert pushed("both").architecture == ARCHITECTURE
    foreign = pushed("both", "--platform=linux/s390x")
    assert foreign.digest == config_of(variants["s390x"], "s390x").digest
    variants = {name: [layer("other", name.encode())] for name in variants}
    load_variants(cluster.lab, "m1", "pulled:latest", variants, {ARCHITECTURE})
    assert pushed("pulled").architecture == "s390x"

    # The engine has unpacked the base, but lacks its file, and so cannot export the image.
    base = layer("base", b"partial")
    compressed = Blob(base.digest, base.size, gzip.compress(base.content))
    load(cluster.lab, "m1", "base:latest", [compressed])
    layers = [base, layer("top", b"")]
    load_variants(cluster.lab, "m1", "partial:latest", {ARCHITECTURE: layers}, {base.digest})
    refused = cluster.attempt("m1", "image", "push", "partial")
    assert f"lacks layer {base.digest[:12]}: remove the images" in refused.stderr
    pushed("base")
    assert pushed("partial").digest == config_of(layers).digest
    assert "image.needs_export" not in cluster.lab.state.log("m1").read_text()


def test_mistakes_are_explained(cluster):
    assert "build or pull it here" in cluster.attempt("m1", "image", "push", "absent").stderr
    assert "manager" in cluster.attempt("w1", "image", "push", "absent").stderr
    result = cluster.attempt("m1", "service", "create", "--image=overswarm.invalid/web:latest")
    assert "not a complete reference" in result.stderr


def test_nodes_remove_only_the_images_that_the_managers_have_dropped(cluster):
    dropped, kept = push(cluster, "m2", "dropped"), push(cluster, "m2", "kept")
    for name, reference in (("dropped", dropped), ("kept", kept)):
        create(cluster, name, reference)
        await_version(cluster, name, reference, "1")
    cluster.swarm("m1", "service", "rm", "dropped", "kept")
    dropped_tag, kept_tag = parse(dropped).local_tag, parse(kept).local_tag
    # An agent also cleans up soon after a download, so look before the image is dropped.
    for host in ("m2", "w1"):
        eventually(lambda host=host: docker(cluster.lab, host, "ps", "-aq"), "")
        assert {dropped_tag, kept_tag} <= tags(cluster, host)
    cluster.swarm("m1", "image", "rm", "dropped")
    assert dropped not in listed(cluster)
    for host in ("m2", "w1"):
        restart(cluster, host)  # an agent cleans up when it starts
        eventually(lambda host=host: dropped_tag in tags(cluster, host), False)
        assert kept_tag in tags(cluster, host)


def check_that_old_images_are_freed(cluster, host, capsys):
    run = partial(docker, cluster.lab, host)
    api = Api(f"unix://{cluster.lab.state.run_dir(host) / DAEMON_SOCKET}")
    load(cluster.lab, host, "base:latest", layers_of("base"))
    base = run("create", "base")
    ids = {}

    def build(version, project="shop"):
        labels = f"--change=LABEL com.docker.compose.project={project} version={host}-{version}"
        ids[version] = run("commit", labels, base).removeprefix("sha256:")

    def remaining():
        existing = run("images", "-aq", "--no-trunc")
        return {version for version, image_id in ids.items() if image_id in existing}

    with cluster.lab.client(host) as client:
        for version in ("old", "tagged", "held", "by-hand"):
            build(version)
            project = "" if version == "by-hand" else "shop"
            pushed = push_image(client, ids[version], name="shop-web", project=project)
            image_id = f"sha256:{ids[version]}"
            tag_built_image(api, "base", image_id, parse(pushed.reference))
            assert parse(pushed.reference).local_tag not in tags(cluster, host)
            tag_built_image(api, ids[version], image_id, parse(pushed.reference))
        build("never-pushed")
        build("named-by-id")
        build("foreign", project="blog")
        by_id = f"--image={ids['named-by-id'][:12]}"
        cluster.swarm(host, "service", "create", "-d", "--name=by-id", "--replicas=0", by_id)
        run("tag", ids["tagged"], "mine:1")
        holder = run("create", ids["held"])
        free_old_images(api, client, "shop")
        assert remaining() == {"tagged", "held", "by-hand", "named-by-id", "foreign"}
        run("rm", holder)
        free_old_images(api, client, "shop")
        free_replaced_images(api, client, [f"sha256:{digest}" for digest in ids.values()])
        assert remaining() == {"tagged", "by-hand", "named-by-id"}
        assert capsys.readouterr().err == ""
        free_old_images(Api(f"unix://{cluster.lab.state.run_dir(host)}/no/socket"), client, "shop")
        assert "an old image may remain" in capsys.readouterr().err
    run("rm", base)


@pytest.mark.parametrize("host", ["m1", pytest.param("m2", marks=pytest.mark.release)])
def test_a_project_frees_only_its_own_old_images_in_the_engine(cluster, host, capsys):
    check_that_old_images_are_freed(cluster, host, capsys)


@pytest.mark.release
def test_a_project_frees_its_old_images_in_podman(cluster, capsys):
    cluster.swarm("m1", "node", "promote", "w1")
    eventually(lambda: cluster.attempt("w1", "image", "ls").returncode, 0)
    check_that_old_images_are_freed(cluster, "w1", capsys)
    cluster.swarm("m1", "node", "demote", "w1")
    eventually(lambda: cluster.attempt("w1", "image", "ls").returncode, 1)


@pytest.mark.release
def test_podman_is_a_source_and_a_rollback_survives_a_prune(cluster):
    cluster.swarm("m1", "node", "promote", "w1")
    eventually(lambda: cluster.attempt("w1", "image", "ls").returncode, 0)
    first = push(cluster, "w1", "pod")
    second = push(cluster, "w1", "pod", "2")
    cluster.swarm("m1", "node", "demote", "w1")
    eventually(lambda: cluster.attempt("w1", "image", "ls").returncode, 1)
    create(cluster, "pod", first)
    await_version(cluster, "pod", first, "1")
    cluster.swarm("m1", "service", "update", "-d", f"--image={second}", "pod")
    await_version(cluster, "pod", second, "2")
    for host in STORES:
        docker(cluster.lab, host, "container", "prune", "-f")
        docker(cluster.lab, host, "image", "prune", "-af")
        assert parse(first).local_tag not in tags(cluster, host)
    cluster.swarm("m1", "service", "rollback", "-d", "pod")
    await_version(cluster, "pod", first, "1")


@pytest.mark.release
def test_no_store_accepts_a_layer_that_the_config_does_not_name(cluster):
    # No other image may have this layer, or Podman would use its own intact copy.
    reference = push(cluster, "m2", "mixed", version="mixed")
    docker(cluster.lab, "m2", "rmi", "mixed")
    wrong = Blob.of(gzip.compress(layer("version", b"wrong").content))
    for host in ("m1", "m2"):
        images = cluster.lab.state.state_dir(host) / "images"
        (images / "blobs" / wrong.digest).write_bytes(wrong.content)
        for path in images.glob("*.image"):
            record = ImageRecord.FromString(path.read_bytes())
            if record.reference == reference:
                record.layers[-1].digest = wrong.digest
                record.layers[-1].size = wrong.size
                path.write_bytes(record.SerializeToString())
        restart(cluster, host)
    create(cluster, "mixed", reference, "--restart-condition=none")
    eventually(lambda: tasks(cluster, "mixed"), lambda text: text.count("cannot load") == 3)
    for host in STORES:
        assert parse(reference).local_tag not in tags(cluster, host)
    cluster.swarm("m1", "service", "rm", "mixed")
    cluster.swarm("m1", "image", "rm", "mixed")


@pytest.mark.release
def test_the_doctor_and_a_demotion_notice_a_lost_image(cluster):
    def findings():
        return cluster.attempt("m1", "doctor").stdout

    reference = push(cluster, "m2", "rare")
    cluster.swarm(
        "m1", "service", "create", "-d", "--name=rare", "--replicas=0", "--image", reference
    )
    assert "every manager has the images" in findings()
    for host in ("m1", "m2"):
        (cluster.lab.state.state_dir(host) / "images/blobs" / parse(reference).digest).unlink()
    assert "no reachable manager has image rare" in findings()
    try:
        demoted = cluster.attempt("m1", "node", "demote", "--force", "m2")
        assert demoted.returncode == 0, demoted.stderr
        assert "Warning: no reachable manager has image rare" in demoted.stderr
        eventually(lambda: cluster.swarm("m2", "info"), lambda text: "IsManager: false" in text)
    finally:
        cluster.swarm("m1", "node", "promote", "m2")
    await_managers(cluster.lab, "m1", 2)
    assert "discard-images" not in cluster.swarm("m1", "node", "inspect", "m2")
    assert push(cluster, "m2", "rare") == reference
    assert "every manager has the images" in findings()
