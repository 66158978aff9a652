"""A project's name, as the real Compose finds it."""

import pytest
from click.testing import CliRunner

from swarm.errors import NotFoundError
from swarmctl.cli.compose.group import compose
from swarmctl.cli.compose.selected import SelectedProject
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection

pytestmark = pytest.mark.long

SERVICES = "services:\n  web:\n    image: web\nvolumes:\n  data:\n    name: other\n"
NAMED = f"name: named\n{SERVICES}"

PLAIN = {
    "directory": {"compose.yaml": SERVICES, ".env": "A=b\n"},
    "key": {"docker-compose.yml": f"# A shop\n{NAMED}"},
}
INTRICATE = {
    "interpolation": {"compose.yaml": f"name: named$END\n{SERVICES}", ".env": "END=\n"},
    "JSON": {"compose.yaml": '{"name": "named", "services": {"web": {"image": "web"}}}'},
    "indented": {"compose.yaml": "  name: named\n  services: {web: {image: web}}\n"},
    "quoted key": {"compose.yaml": f'"name": named\n{SERVICES}'},
    "continued": {"compose.yaml": f"name: na\n  med\n{SERVICES}"},
    "last": {"compose.yaml": f"{SERVICES}name: named\n"},
    "second document": {"compose.yaml": f"{SERVICES}---\n  name: named\n"},
    "CR in the file": {"compose.yaml": f"# A shop\rname: named\n{SERVICES}"},
    "CR in .env": {"compose.yaml": NAMED, ".env": "A=b\rCOMPOSE_PROJECT_NAME=other\r"},
    "quoted value": {"compose.yaml": NAMED, ".env": 'A="\nCOMPOSE_PROJECT_NAME=other\n"\n'},
    "export": {"compose.yaml": SERVICES, ".env": "export COMPOSE_PROJECT_NAME=named\n"},
    "override": {"compose.yaml": SERVICES, "compose.override.yml": "name: named\n"},
    "other file": {"compose.yaml": SERVICES, "b.yml": NAMED, ".env": "COMPOSE_FILE=b.yml\n"},
    "only another file": {"b.yml": NAMED, ".env": "COMPOSE_FILE=b.yml\n"},
    "two files": {"compose.yaml": NAMED, "docker-compose.yml": SERVICES},
    "parent": {"../compose.yaml": NAMED},
    "missing env_file": {"compose.yaml": "'name': named\nservices: {a: {image: a, env_file: b}}"},
}


@pytest.fixture
def project(tmp_path, monkeypatch):
    directory = tmp_path / "shop"
    (directory / "src").mkdir(parents=True)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PWD", str(directory))
    return directory


def write(directory, files):
    for name, text in files.items():
        (directory / name).write_bytes(text.encode())


def selected(**fields):
    return SelectedProject(Selection(**fields), "")


@pytest.mark.parametrize("case", PLAIN)
def test_a_plain_name_is_the_one_that_compose_finds(project, case):
    write(project, PLAIN[case])
    assert Selection().plain_name() == Compose(Selection(), "").config()["name"]


@pytest.mark.parametrize("case", INTRICATE)
def test_other_names_are_left_to_compose(project, case):
    write(project, INTRICATE[case])
    assert Selection().plain_name() is None
    assert selected().name == "named"


def test_an_empty_variable_hides_the_one_in_a_file(project, monkeypatch):
    write(project, {"compose.yaml": SERVICES, ".env": "COMPOSE_PROJECT_NAME=live\n"})
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "")
    assert Selection().plain_name() is None
    assert selected().name == "shop"


def test_an_option_or_a_variable_needs_neither_a_file_nor_compose(project, monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(NotFoundError, match="name the project with -p"):
        _ = selected().name
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "variable")
    assert (selected().name, selected().file) == ("variable", None)
    write(project, {"compose.yaml": NAMED, ".env": "A=b\n"})
    by_option = selected(project_name="option")
    assert (by_option.name, by_option.file) == ("option", None)


@pytest.mark.parametrize("command", ["exec web true", "run web", "rollback"])
def test_a_command_that_changes_something_asks_compose(project, monkeypatch, command):
    write(project, {"compose.yaml": NAMED})
    monkeypatch.setenv("PATH", "")
    result = CliRunner().invoke(compose, command.split(), obj=f"unix://{project}/absent.sock")
    assert "needs Docker Compose" in str(result.exception)


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"files": ["compose.yaml", "src/named.yml"]}, "named"),
        ({"files": ["src/other.yml"]}, "src"),
        ({"project_directory": "src"}, "src"),
        ({"env_files": ["src/variables"]}, "from-file"),
    ],
)
def test_options_select_the_project_as_in_compose(project, fields, name):
    files = {"compose.yaml": SERVICES, "src/named.yml": NAMED, "src/other.yml": SERVICES}
    write(project, files | {"src/variables": "COMPOSE_PROJECT_NAME=from-file\n"})
    assert Selection(**fields).plain_name() is None
    assert selected(**fields).name == name


@pytest.mark.parametrize("name", [None, "option"])
@pytest.mark.parametrize("variables", [".env", "live.env"])
def test_a_file_of_variables_selects_the_file_and_the_profiles(project, name, variables):
    text = "services: {a: {image: a, profiles: [a]}, b: {image: b, profiles: [b], env_file: no}}"
    write(project, {"b.yml": text, variables: "COMPOSE_FILE=b.yml\nCOMPOSE_PROFILES=a\n"})
    found = selected(project_name=name, env_files=[variables] * (variables != ".env"))
    assert (list(found.file.services), found.active_services()) == (["a", "b"], ["a"])


def test_a_variable_in_a_comment_selects_no_file(project):
    write(project, {"compose.yaml": SERVICES, ".env": "# COMPOSE_FILE=compose.yaml\n"})
    assert selected(project_name="option").file is None


def test_a_project_is_read_without_the_ssh_connection(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.ssh.session.Session", None)  # Connecting would fail.
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {image: web, environment: {HOST: $DOCKER_HOST}}}")
    project = Compose(Selection(files=[str(file)]), "ssh://127.0.0.1").read()
    assert project.services["web"]["environment"] == {"HOST": "unix:///run/swarm/docker.sock"}
