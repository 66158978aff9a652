"""A project's name, as the real Compose finds it."""

import pytest

from swarm.errors import NotFoundError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection

pytestmark = pytest.mark.long

SERVICES = "services:\n  web:\n    image: web\nvolumes:\n  data:\n    name: other\n"
NAMED = f"name: named\n{SERVICES}"

PLAIN = {
    "directory": {"compose.yaml": SERVICES},
    "key": {"docker-compose.yml": f"# A shop\n---\n{SERVICES}name: 'named' # in production\n"},
    "Windows": {"compose.yaml": "\ufeff" + NAMED.replace("\n", "\r\n")},
    "override": {"compose.yaml": NAMED, "compose.override.yml": "name: staging\n"},
    "variable": {"compose.yaml": NAMED, ".env": 'A=b\nCOMPOSE_PROJECT_NAME="from-env"\n'},
}
INTRICATE = {
    "interpolation": {"compose.yaml": f"name: shop-$STAGE\n{SERVICES}", ".env": "STAGE=test\n"},
    "JSON": {"compose.yaml": '{"name": "json", "services": {"web": {"image": "web"}}}'},
    "indented": {"compose.yaml": "  name: indented\n  services: {web: {image: web}}\n"},
    "quoted key": {"compose.yaml": f'"name": quoted\n{SERVICES}'},
    "export": {"compose.yaml": NAMED, ".env": "export COMPOSE_PROJECT_NAME=exported\n"},
    "other file": {"compose.yaml": SERVICES, "b.yml": NAMED, ".env": "COMPOSE_FILE=b.yml\n"},
    "two files": {"compose.yaml": NAMED, "docker-compose.yml": SERVICES},
}


@pytest.fixture
def project(tmp_path, monkeypatch):
    directory = tmp_path / "_My Shop.2"
    (directory / "src").mkdir(parents=True)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PWD", str(directory))
    return directory


def write(directory, files):
    for name, text in files.items():
        (directory / name).write_bytes(text.encode())


@pytest.mark.parametrize("case", PLAIN)
@pytest.mark.parametrize("start", [".", "src"])
def test_a_plain_name_is_the_one_that_compose_finds(project, monkeypatch, case, start):
    write(project, PLAIN[case])
    monkeypatch.chdir(project / start)
    assert Selection().plain_name() == Compose(Selection(), "").name()


@pytest.mark.parametrize("case", INTRICATE)
def test_other_names_are_left_to_compose(project, case):
    write(project, INTRICATE[case])
    assert Selection().plain_name() is None
    assert Compose(Selection(), "").name() != "myshop2"


def test_an_option_or_a_variable_needs_no_file(project, monkeypatch):
    with pytest.raises(NotFoundError, match="name the project with -p"):
        Selection().plain_name()
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "variable")
    assert Selection().plain_name() == "variable"
    assert Selection(project_name="option").plain_name() == "option"


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"files": ["compose.yaml", "src/named.yml"]}, "named"),
        ({"files": ["src/other.yml"]}, "src"),
        ({"files": ["compose.yaml"], "project_directory": "src"}, "src"),
        ({"env_files": ["src/variables"]}, "from-file"),
    ],
)
def test_options_select_the_project_as_in_compose(project, fields, name):
    files = {"compose.yaml": SERVICES, "src/named.yml": NAMED, "src/other.yml": SERVICES}
    write(project, files | {"src/variables": "COMPOSE_PROJECT_NAME=from-file\n"})
    selection = Selection(**fields)
    assert Compose(selection, "").name() == name
    assert selection.plain_name() == (None if selection.env_files else name)


def test_a_project_is_read_without_the_ssh_connection(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.ssh.session.Session", None)  # Connecting would fail.
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {image: web, environment: {HOST: $DOCKER_HOST}}}")
    project = Compose(Selection(files=[str(file)]), "ssh://127.0.0.1").read()
    assert project.services["web"]["environment"] == {"HOST": "unix:///run/swarm/docker.sock"}
