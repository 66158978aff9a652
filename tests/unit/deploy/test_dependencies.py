"""Which services follow others when a deployed project is stopped, started or restarted."""

from swarmctl.deploy.dependencies import (
    dependencies_among,
    file_graph,
    with_dependents,
    with_requirements,
)
from swarmctl.deploy.model import Project

SERVICES = {
    "db": {},
    "pool": {"depends_on": {"db": {"restart": True}}},
    "migrate": {"depends_on": {"db": {}}},
    "web": {"depends_on": {"migrate": {}}},
    "other": {},
}
GRAPH = file_graph(Project({"name": "a", "services": SERVICES}, "/a"))


def test_a_start_includes_indirect_dependencies():
    assert with_requirements(GRAPH, ["a_web"]) == {"a_web", "a_migrate", "a_db"}


def test_a_restart_includes_only_the_dependents_that_ask_for_it():
    assert with_dependents(GRAPH, ["a_db"], only_restart=True) == {"a_db", "a_pool"}
    assert with_dependents(GRAPH, ["a_db"], only_restart=False) == GRAPH.keys() - {"a_other"}


def test_the_order_holds_through_a_service_that_is_left_out():
    assert dependencies_among(GRAPH, "a_web", {"a_web", "a_db"}).keys() == {"a_db"}
