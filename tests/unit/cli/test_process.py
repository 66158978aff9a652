"""The commands for containers without an image, and the warning about an image in their place."""

import shlex

import pytest

from swarmctl.cli.api import Api
from swarmctl.cli.containers.image_hint import looks_like_image
from swarmctl.cli.main import invoke

IMAGE = "team/absent:1"


@pytest.fixture
def run(tmp_path, capsys):
    """Run a command without a daemon, and return its status, output and lines of errors."""

    def run(line):
        status = invoke(["--host", f"unix://{tmp_path}/none.sock", *shlex.split(line)])
        printed = capsys.readouterr()
        return status, printed.out, printed.err.splitlines()

    return run


@pytest.fixture
def created(monkeypatch):
    specs = []

    def call(_, method, target, body=None, headers=None):
        if target.startswith("/distribution/"):
            return {"Descriptor": {"digest": "sha256:1"}}
        specs.append(body)
        return {"ID": "id"}

    monkeypatch.setattr(Api, "call", call)
    return specs


def suggestion(warning):
    assert "looks like an image" in warning
    return warning.partition("use: ")[2]


def test_words_that_look_like_images():
    images = ["absent-program", "sh:1.2", "registry.example:5000/team/app@sha256:ab"]
    assert list(filter(looks_like_image, [*images, "sh", "/opt/app", "./app", "a b", ""])) == images


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        (IMAGE, IMAGE),
        (f"-it --network blue {IMAGE} sh -c 'a b'", f"-i -t --network blue {IMAGE} sh -c 'a b'"),
        (f"-v data:/data -- {IMAGE}", f"-v data:/data {IMAGE}"),  # we refuse a named volume
        (f"-e PASSWORD=secret {IMAGE}", f"[OPTIONS] {IMAGE}"),
    ],
)
def test_run_names_an_image_before_any_error(run, given, meant):
    status, output, (warning, error) = run(f"process run {given}")
    assert (status, output) == (125, "")
    assert suggestion(warning) == f"docker run {meant}"
    assert error.startswith("Error: ")


@pytest.mark.parametrize(
    "given",
    [
        "process run -e PATH={folder} tool",
        "process run -v {folder}:/usr/local/bin tool",
        "process run -w {folder.parent} {folder.name}/tool",
        "process run sh",
        "service create -e PATH={folder} tool",
        "service create -w {folder.parent} {folder.name}/tool",
        "service create --image nginx tool",
    ],
)
def test_a_program_that_the_container_finds_gets_no_warning(run, tmp_path, monkeypatch, given):
    (tmp_path / "tool").touch(0o755)
    monkeypatch.setenv("PATH", "/nowhere")
    _, _, (error,) = run(given.format(folder=tmp_path))
    assert "cannot connect" in error


@pytest.mark.parametrize(
    ("given", "arguments"),
    [
        (f"--name absent -p 80:80 {IMAGE} --replicas 3", []),
        (
            f"--name absent -p80:80 --replicas=3 --read-only=false -- {IMAGE} -g 'a b'",
            ["-g", "a b"],
        ),
    ],
)
def test_a_service_is_created_anyway_and_the_suggestion_works(run, created, given, arguments):
    status, output, (warning, removal) = run(f"service create {given}")
    assert (status, output) == (0, "id\n")
    assert "'swarm service rm absent'" in removal

    assert run(suggestion(warning).removeprefix("swarm ")) == (0, "id\n", [])
    mistaken, meant = created
    assert mistaken.pop("TaskTemplate")["ProcessSpec"]["Args"] == [IMAGE, *arguments]
    container = meant.pop("TaskTemplate")["ContainerSpec"]
    assert (container["Image"], container["Args"]) == (f"{IMAGE}@sha256:1", arguments)
    assert meant == mistaken


def test_the_image_is_named_before_an_option_that_needs_one_is_refused(run, created):
    _, _, (warning, error) = run(f"service create --init {IMAGE}")
    assert suggestion(warning) == f"swarm service create --init --image {IMAGE}"
    assert "--init" in error
    assert created == []
