"""Relative bind mounts of a project whose files are not on the server.

Two directories stand for the two machines. Compose, and the code that reads both, are real.
"""

import dataclasses
import json
import os
import random
import shutil
from functools import partial

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Config, Secret
from swarm.api.overswarm.v1.releases_pb2 import Release, ReleaseContent
from swarm.docker import file_archive
from swarm.docker.file_archive import Entry, Kind, Readers, unpack
from swarm.docker.file_targets import FOR_USER
from swarm.errors import InvalidArgumentError
from swarm.features import FEATURES_LABEL
from swarm.model import EngineDescription, NodeDescription
from swarm.settings.compose import DIRECTORY, PRIVATE_FILES
from swarmctl.cli.deploy import mount_files, sources
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.files import obsolete_files
from swarmctl.deploy.host_ties import host_paths
from swarmctl.deploy.model import Container, FileName, Report, StackService
from swarmctl.deploy.pins import pinned_node
from swarmctl.deploy.plan import plan
from swarmctl.deploy.relative_paths import Places, Resolver
from swarmctl.deploy.releases import content_of
from swarmctl.deploy.rollback import restore
from swarmctl.deploy.rollback_data import keep_secrets
from swarmctl.deploy.server_directory import record_name, record_spec
from swarmctl.deploy.translate import translate
from swarmctl.deploy.trees import Found, Presence

pytestmark = pytest.mark.long

CONF = "./conf:/etc/conf:ro"
DATA = "./data:/data"


def write(directory, files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return directory


def checkout(directory, *volumes, files=None, **services):
    services = {"web": {"volumes": volumes}} | services
    document = {"services": {key: {"image": "x"} | rest for key, rest in services.items()}}
    return write(directory, {"compose.yaml": json.dumps(document)} | (files or {}))


def compose_in(directory):
    selection = Selection(files=[str(directory / "compose.yaml")], project_name="shop")
    return Compose(selection, f"unix://{directory}/no-engine.sock")


def from_laptop(directory, cluster, named="", home="/home/deploy", survey=None):
    compose = compose_in(directory)
    project = compose.read()
    uses = sources.find_uses(compose, project, Report())
    resolver = Resolver(project, uses, cluster, Places(True, str(home), str(named)))
    read = partial(sources._read, project.directory)
    return stack_of(resolver.resolve(read, survey or partial(sources._survey, None)), cluster)


def on_manager(directory, cluster, named=""):
    compose = compose_in(directory)
    return stack_of(sources.find_sources(None, compose, compose.read(), cluster, named), cluster)


def stack_of(decided, cluster):
    stack = translate(decided.project, cluster)
    decided.apply(stack, cluster)
    return stack


def mounted(stack, key="web"):
    assert not stack.report.errors
    return [mount.source for mount in stack.services[f"shop_{key}"].spec.task.container.mounts]


def carried(stack):
    assert not stack.report.errors
    return {file.name: unpack(spec.data) for file, spec in stack.files.items()}


def actions(stack, cluster):
    assert not stack.report.errors
    return [f"{step.action} {step.reason}".strip() for step in plan(stack, cluster)]


def errors(stack):
    return "\n".join(stack.report.errors)


def warnings(stack):
    return "\n".join(stack.report.warnings)


def notes(stack):
    return "\n".join(stack.services["shop_web"].notes)


def remembering(cluster, directory):
    files = {record_name("shop"): Config(spec=record_spec("shop", str(directory)))}
    return dataclasses.replace(cluster, files=files)


@pytest.fixture
def laptop(tmp_path):
    return tmp_path / "alice/shop"


@pytest.fixture
def server(tmp_path):
    return write(tmp_path / "srv/it's $(here)", {})


def test_every_way_to_name_a_path_of_the_laptop_is_found(laptop, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(write(tmp_path / "home", {})))
    main = f"""
include: [sub/more.yaml]
services:
  web:
    image: x
    env_file: vars
    environment: {{HERE: $PWD}}
    volumes: ["./a:/a:ro", "../b:/b", "~/c:/c", "$PWD/d:/d", ".:/e", "vol:/v", "{laptop}/abs:/abs"]
  tool: {{image: x, profiles: [other], volumes: ["$HOME/f:/f"]}}
volumes: {{vol: {{driver: local, driver_opts: {{o: bind, type: none, device: ./g}}}}}}
"""
    more = "services: {more: {image: x, volumes: ['./h:/h', '~/i:/i']}}"
    write(laptop, {"compose.yaml": main, "sub/more.yaml": more, "vars": "A=1"})
    monkeypatch.chdir(laptop)
    monkeypatch.setenv("PWD", str(laptop))
    compose = Compose(Selection(), "unix:///no-engine.sock")
    report = Report()
    uses = sources.find_uses(compose, compose.read(), report)
    names = {"./a", "../b", "~/c", "./d", ".", "~/f", "./g", "./sub/h", "~/i"}
    assert {use.name for use in uses} == names
    assert [use.name for use in uses if use.is_read_only] == ["./a"]
    assert "service web has this machine's $PWD" in report.warnings[0]


def test_the_same_files_are_the_same_release_from_everywhere(tmp_path, cluster, deployed):
    def clone(name, umask):
        files = {"conf/a": "a", "conf/sub/empty": "", "conf/run": "#!", "conf/.git/HEAD": name}
        directory = checkout(tmp_path / name, CONF, files=files)
        (directory / "conf/link").symlink_to("sub/empty")
        (directory / "conf/a").chmod(0o666 & ~umask)
        (directory / "conf/run").chmod(0o777 & ~umask)
        return directory

    first = from_laptop(clone("alice", 0o022), cluster)
    assert carried(first)["./conf"] == [
        Entry("", Kind.DIRECTORY),
        Entry("a", Kind.FILE, b"a"),
        Entry("link", Kind.LINK, b"sub/empty"),
        Entry("run", Kind.PROGRAM, b"#!"),
        Entry("sub", Kind.DIRECTORY),
        Entry("sub/empty", Kind.FILE),
    ]
    service = first.services["shop_web"]
    assert (mounted(first), warnings(first), pinned_node(service.spec)) == ([], "", "m1")
    assert "./conf travels with the release, without .git" in service.notes
    assert "alice" not in str(service.spec)
    running = deployed(first)
    other = clone("bob", 0o002)
    second = from_laptop(other, running)
    assert actions(second, running) == ["keep"]
    assert actions(on_manager(other, running), running) == ["keep"]
    write(other, {"conf/a": "b"})
    assert actions(from_laptop(other, running), running) == ["restart changes files at /etc/conf"]


def test_private_files_stay_private(laptop, cluster, deployed):
    checkout(laptop, CONF, files={"conf/key": "", "conf/open": "", "conf/team": ""})
    running = deployed(from_laptop(laptop, cluster))
    (laptop / "conf/key").chmod(0o600)
    (laptop / "conf/team").chmod(0o640)
    stack = from_laptop(laptop, running)
    (entries,) = carried(stack).values()
    assert [entry.readers for entry in entries[1:]] == [Readers.NONE, Readers.ALL, Readers.GROUP]
    (secret,) = stack.services["shop_web"].spec.task.container.secrets
    assert (secret.file.mode, secret.file.uid) == (file_archive.ARCHIVE_MODE | FOR_USER, "0")
    assert actions(stack, running) == ["restart changes files at /etc/conf"]

    del running.services["shop_web"].spec.annotations.labels[PRIVATE_FILES]  # as from 0.13.0
    assert actions(from_laptop(laptop, running), running) == ["keep"]
    checkout(laptop, web={"volumes": [CONF], "deploy": {"labels": {PRIVATE_FILES: "true"}}})
    assert carried(from_laptop(laptop, running)) == carried(stack)


def test_a_rollback_restores_the_files_of_its_release(laptop, cluster, deployed):
    old = from_laptop(checkout(laptop, CONF, files={"conf": "old"}), cluster)
    new = from_laptop(checkout(laptop, CONF, files={"conf": "new"}), cluster)
    specs = [*old.files.values(), *new.files.values()]
    files = {FileName("secret", spec.annotations.name): Secret(spec=spec) for spec in specs}
    releases = [Release(secrets=[file.name]) for file in files]
    running = dataclasses.replace(deployed(new), files=files)
    assert obsolete_files(new, running, releases) == []
    assert obsolete_files(new, running, releases[1:]) == [next(iter(files))]
    service = StackService("web", old.services["shop_web"].spec, {})
    keep_secrets(service, running, releases)
    assert service.spec.task.container.secrets[0].secret_name == specs[0].annotations.name


def test_a_node_that_cannot_unpack_files_is_named(laptop, cluster):
    engine = EngineDescription(labels={FEATURES_LABEL: "compose"})
    description = NodeDescription(hostname="m1", engine=engine)
    nodes = {"m1": dataclasses.replace(cluster.nodes["m1"], description=description)}
    checkout(laptop, CONF, files={"conf": "a"})
    stack = from_laptop(laptop, dataclasses.replace(cluster, nodes=nodes))
    assert "m1 (Docker) cannot mount" in errors(stack)
    assert "is private" not in errors(stack)
    (laptop / "conf").chmod(0o600)
    stack = from_laptop(laptop, dataclasses.replace(cluster, nodes=nodes))
    assert "./conf is private, and m1 (Docker" in errors(stack)


@pytest.mark.parametrize(
    ("fits", "exceeds"),
    [
        ({"a": random.Random(1).randbytes(499 * 1024)}, {"b": random.Random(2).randbytes(1024)}),
        ({"a": bytes(file_archive.MAX_UNPACKED - 40)}, {"b": bytes(8)}),
        (dict.fromkeys(map(str, range(file_archive.MAX_ENTRIES - 1)), ""), {"b": ""}),
    ],
    ids=["compressed", "uncompressed", "entries"],
)
def test_the_limits_of_what_travels(tmp_path, fits, exceeds):
    tree = mount_files.read_tree(write(tmp_path, fits), with_entries=True)
    assert unpack(file_archive.pack(tree.entries)) == tree.entries
    assert "exceeds" in mount_files.read_tree(write(tmp_path, exceeds), with_entries=True).obstacle


def test_a_pipe_does_not_travel(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert "pipe or device" in mount_files.read_tree(tmp_path, with_entries=True).obstacle


def test_data_needs_a_directory_which_is_then_remembered(laptop, server, cluster):
    checkout(laptop, DATA, files={"data/.gitkeep": ""})
    assert "'--server-directory /srv/shop'. If the project" in errors(from_laptop(laptop, cluster))
    assert "check its spelling" in errors(from_laptop(checkout(laptop / "other", CONF), cluster))
    labels = {
        "com.docker.compose.project": "shop",
        "com.docker.compose.project.working_dir": "/a b",
    }
    plain = dataclasses.replace(cluster, containers=[Container("web", labels, False, [])])
    assert "--server-directory '/a b'" in errors(from_laptop(laptop, plain))
    stack = from_laptop(laptop, cluster, server)
    assert mounted(stack) == [f"{server}/data"]
    assert "starts as an empty directory" in notes(stack)
    after_down = remembering(cluster, server)
    assert mounted(from_laptop(laptop, after_down)) == [f"{server}/data"]
    assert mounted(on_manager(laptop, after_down)) == [f"{server}/data"]
    assert list(server.iterdir()) == []
    server.rmdir()
    assert "no longer exists on the server" in errors(from_laptop(laptop, after_down))


def test_a_path_with_content_never_becomes_an_empty_directory(laptop, server, cluster):
    checkout(laptop, "./a:/a", "./typo:/b:ro", "./file:/c", files={"a/x": "", "file": ""})
    (server / "file").mkdir()
    first, second, third = from_laptop(laptop, cluster, server).report.errors
    assert "copy it there" in first
    assert "no content here" in second
    assert "is a directory" in third
    checkout(laptop, "./a:/a")
    (server / "a").mkdir()
    stack = from_laptop(laptop, cluster, server)
    assert (mounted(stack), "it is empty there" in notes(stack)) == ([f"{server}/a"], True)
    large = {"a/photo": random.Random(1).randbytes(600 * 1024)}
    checkout(laptop, "./a:/a:ro", files=large)
    assert "is empty, and yours is not sent" in errors(from_laptop(laptop, cluster, server))
    assert mounted(from_laptop(laptop, cluster, write(server, large))) == [f"{server}/a"]


def test_files_that_only_another_laptop_has_are_not_lost(laptop, server, cluster, deployed):
    running = deployed(from_laptop(checkout(laptop, CONF, files={"conf/a": ""}), cluster, server))
    (laptop / "conf/a").unlink()
    assert "no content here" in errors(from_laptop(laptop, running))
    (server / "conf").mkdir()
    assert "no longer travels" in errors(from_laptop(laptop, running))
    write(server, {"conf/a": ""})
    assert f"copy it there and mount {server}/conf" in errors(from_laptop(laptop, running))


def test_files_that_outgrow_the_limit_do_not_return_to_an_old_copy(
    laptop, server, cluster, deployed
):
    running = deployed(
        from_laptop(checkout(laptop, CONF, files={"conf/a": "new"}), cluster, server)
    )
    checkout(server, CONF, files={"conf/a": "old"})
    large = {"conf/photo": random.Random(1).randbytes(600 * 1024)}
    assert "may be out of date" in errors(from_laptop(write(laptop, large), running))
    stack = on_manager(write(server, large), running)
    assert mounted(stack) == [f"{server}/conf"]
    assert "is mounted instead" in warnings(stack)
    assert mounted(from_laptop(checkout(laptop, "./conf:/etc/conf"), running)) == [f"{server}/conf"]


def test_a_directory_in_the_notation_of_scp_is_refused(laptop, cluster):
    with pytest.raises(InvalidArgumentError, match="without the host"):
        on_manager(checkout(laptop, DATA), cluster, "deploy@shop:/srv/shop")


@pytest.mark.parametrize(
    "writer",
    [{"volumes": ["./up/new:/up"]}, {"volumes": [".:/app"], "profiles": ["tools"]}, "absolute"],
)
def test_what_another_service_writes_does_not_travel(laptop, server, cluster, writer):
    if writer == "absolute":
        writer = {"volumes": [f"{server}/up:/up"]}
    checkout(laptop, "./up:/up:ro", files={"up/logo": "a"}, app=writer)
    write(server, {"up/logo": "a"})
    assert mounted(from_laptop(laptop, cluster, server)) == [f"{server}/up"]


def test_a_mount_of_the_whole_host_does_not_keep_files_from_travelling(laptop, server, cluster):
    checkout(laptop, CONF, files={"conf": ""}, backup={"volumes": ["/:/host"]})
    assert carried(from_laptop(laptop, cluster, server)) == {"./conf": [Entry("", Kind.FILE)]}


@pytest.mark.parametrize("is_labelled", [True, False], ids=["now", "stored before 0.13"])
def test_a_laptop_takes_over_from_the_manager(laptop, server, cluster, deployed, is_labelled):
    checkout(server, DATA, CONF, files={"data/db": "rows", "conf/a": "a"})
    running = deployed(on_manager(server, cluster))
    if not is_labelled:
        del running.services["shop_web"].spec.annotations.labels[DIRECTORY]
    assert actions(on_manager(server, running), running) == ["keep"]
    stack = from_laptop(checkout(laptop, DATA, CONF, files={"conf/a": "a"}), running)
    assert (mounted(stack), warnings(stack)) == ([f"{server}/data"], "")
    taken = remembering(deployed(stack), server)
    assert actions(on_manager(server, taken), taken) == ["keep"]


def test_a_project_on_the_manager_remembers_its_directory_but_may_move(
    laptop, server, cluster, deployed
):
    running = deployed(on_manager(checkout(server), cluster))
    assert mounted(from_laptop(checkout(laptop, DATA), running)) == [f"{server}/data"]
    assert mounted(on_manager(laptop, running)) == [f"{laptop}/data"]


def test_files_that_only_the_server_has_are_not_hidden(laptop, server, cluster, deployed):
    checkout(server, CONF, files={"conf/a": "a", "conf/renewed": "b"})
    running = deployed(on_manager(server, cluster))
    checkout(laptop, CONF, files={"conf/.gitkeep": ""})
    stack = from_laptop(laptop, running)
    assert actions(stack, running) == ["keep"]
    shutil.rmtree(laptop / "conf")
    stack = from_laptop(write(laptop, {"conf/a": "a"}), running)
    assert actions(stack, running) == ["keep"]
    assert f"only the server has {server}/conf/renewed" in notes(stack)
    kept = remembering(running, server)
    assert actions(on_manager(server, kept), kept) == ["keep"]
    assert "it would hide" in errors(from_laptop(write(laptop, {"conf/a": "new"}), running))
    stack = from_laptop(write(laptop, {"conf/renewed": "b"}), running)
    assert f"{server}/conf/a on the server differs" in errors(stack)
    assert mounted(from_laptop(write(laptop, {"conf/a": "a", "conf/more": ""}), running)) == []


def test_a_stale_file_does_not_replace_a_renewed_one(laptop, server, cluster, deployed):
    def renewed_at(seconds):
        os.utime(write(server, {"conf/cert": "renewed"}) / "conf/cert", (seconds, seconds))

    first = from_laptop(checkout(laptop, CONF, files={"conf/cert": "old"}), cluster, server)
    after_down = remembering(cluster, server)
    after_down.files[record_name("shop")].meta.created_at.FromSeconds(1000)
    (spec,) = first.files.values()
    secret = Secret(spec=spec, meta={"created_at": {"seconds": 1000}})
    files = after_down.files | {FileName("secret", spec.annotations.name): secret}
    for state in (dataclasses.replace(deployed(first), files=files), after_down):
        renewed_at(999)
        assert mounted(from_laptop(checkout(laptop, CONF, files={"conf/cert": "old"}), state)) == []
        renewed_at(1001)
        (error,) = from_laptop(laptop, state).report.errors
        assert error.startswith(f"./conf: {server}/conf/cert ")
        assert "copy the right one over the other" in error
        assert mounted(from_laptop(write(laptop, {"conf/cert": "renewed"}), state)) == []
    absolute = checkout(laptop, f"{server}/conf:/etc/conf:ro")
    assert mounted(from_laptop(absolute, after_down)) == [f"{server}/conf"]


def test_another_directory_does_not_abandon_data(laptop, server, tmp_path, cluster):
    write(server, {"data/db": "rows"})
    known = remembering(cluster, server)
    stack = from_laptop(checkout(laptop, DATA), known, tmp_path / "new")
    assert f"its data on the server is in {server}/data" in errors(stack)
    stack = from_laptop(laptop, known, write(tmp_path / "new", {"data/db": "rows"}))
    assert mounted(stack) == [f"{tmp_path}/new/data"]
    assert "is left behind" in notes(stack)


def test_a_rollback_follows_the_directory(laptop, server, cluster, deployed):
    old = from_laptop(checkout(laptop, DATA, "/other:/other"), cluster, server)
    content = content_of(old, cluster, ReleaseContent())
    moved = remembering(deployed(from_laptop(laptop, cluster, "/srv/moved")), "/srv/moved")
    stack = restore("shop", Release(), content, [], moved)
    assert (mounted(stack), warnings(stack)) == (["/srv/moved/data", "/other"], "")
    assert mounted(restore("shop", Release(), content, [], cluster))[0] == f"{server}/data"


def test_another_login_keeps_the_data_in_the_first_ones_home(laptop, server, cluster, deployed):
    checkout(laptop, "~/shop-data:/data", f"{laptop}/absolute:/other")
    first = from_laptop(laptop, cluster, home=server)
    assert mounted(first) == [f"{server}/shop-data", f"{laptop}/absolute"]
    running = deployed(first)
    assert actions(from_laptop(laptop, running, home="/home/bob"), running) == ["keep"]


def test_an_absolute_path_of_the_laptop_does_not_become_empty(laptop, cluster, deployed):
    def bare_server(paths):
        return dict.fromkeys(paths, Found(presence=Presence.MISSING))

    checkout(laptop, f"{laptop}/conf:/etc/conf:ro", files={"conf/a": ""})
    stack = from_laptop(laptop, cluster, survey=bare_server)
    assert "begin it with ./" in errors(stack)
    assert mounted(from_laptop(laptop, deployed(stack), survey=bare_server)) == [f"{laptop}/conf"]
    assert carried(from_laptop(checkout(laptop, CONF), cluster, survey=bare_server))


def test_a_path_that_cannot_be_examined_is_not_guessed(laptop, server, cluster, deployed):
    (server / "loop").symlink_to("loop")  # Permissions would not stop root.
    stack = from_laptop(checkout(laptop, DATA, CONF, files={"conf": ""}), cluster, server / "loop")
    assert mounted(stack) == [f"{server}/loop/data"]
    write(laptop, {"data/rows": ""})
    assert "may not look at" in errors(from_laptop(laptop, cluster, server / "loop"))
    checkout(laptop, f"{server}/loop/data:/data", f"{server}/loop/conf:/etc/conf:ro")
    absolute = from_laptop(laptop, cluster, server / "loop")
    assert len(mounted(absolute)) == 2
    running = remembering(deployed(absolute), server / "loop")
    (error,) = from_laptop(checkout(laptop, DATA, CONF), running).report.errors
    assert "which your login may not read" in error
    known = remembering(cluster, write(server, {"data/db": "rows"}))
    assert "may not look at" in errors(from_laptop(laptop, known, server / "loop"))


def test_what_others_write_on_the_server_does_not_travel(laptop, server, cluster, deployed):
    checkout(server, certbot={"volumes": ["./conf:/certs"]}, files={"conf/a": ""})
    checkout(laptop, CONF, files={"conf/a": ""})
    with_leftover = deployed(on_manager(server, cluster))
    container = Container("certbot", {}, False, [f"{server}/conf"])
    with_container = dataclasses.replace(cluster, containers=[container])
    for state in (with_leftover, with_container):
        assert mounted(from_laptop(laptop, state, server)) == [f"{server}/conf"]


def test_a_device_and_a_propagating_mount_are_the_servers(laptop, server, cluster):
    text = """
services: {web: {image: x, volumes: ["vol:/a:ro", "./b:/b:ro,rslave"]}}
volumes: {vol: {driver: local, driver_opts: {o: bind, type: none, device: ./a}}}
"""
    files = {"a/x": "", "b/x": ""}
    stack = from_laptop(
        write(laptop, {"compose.yaml": text} | files), cluster, write(server, files)
    )
    assert host_paths(stack.services["shop_web"].spec) == [f"{server}/a", f"{server}/b"]


def test_an_ambiguous_directory_is_not_guessed(laptop, server, cluster, deployed):
    running = deployed(on_manager(checkout(server, DATA, "/var/logs:/logs"), cluster))
    del running.services["shop_web"].spec.annotations.labels[DIRECTORY]
    assert "has no directory" in errors(
        from_laptop(checkout(laptop, DATA, "./logs:/logs"), running)
    )


def test_a_service_with_constraints_runs_where_it_would_with_the_mount(laptop, cluster):
    web = {"volumes": [CONF], "deploy": {"placement": {"constraints": ["node.hostname!=m3"]}}}
    checkout(laptop, files={"conf": ""}, web=web)
    for stack in (from_laptop(laptop, cluster), on_manager(laptop, cluster)):
        assert pinned_node(stack.services["shop_web"].spec) == "m1"
