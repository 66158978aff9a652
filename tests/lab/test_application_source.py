"""The example, deployed from its source with ``swarm deploy`` by an ordinary user."""

from __future__ import annotations

import signal

import pytest
from support.application import acme
from support.application.project import project_on
from support.application.registry import HOST as GATEWAY
from support.lab.majority import await_managers, leader_of, others
from support.lab.stalls import suspended
from support.manual import example
from support.waiting import eventually

from swarm.images.reference import parse
from swarmctl.lab.faults import Partition
from swarmctl.lab.processes import find_module

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1800),
]

MANAGERS = ("m1", "m2", "m3")
DOMAIN = "shop.test"


def test_no_row_is_lost_from_the_first_deployment_to_the_replacement_of_the_builder():
    with project_on(*MANAGERS, spare=("w1",)) as project:
        site = project.site
        # The database has one copy, so it must not be on the manager that will be lost.
        site.stack.override(db={"deploy": {"placement": {"constraints": ["node.hostname != m1"]}}})
        project.deploy()
        site.client.await_service()
        assert web_nodes(site) == set(MANAGERS)
        database = site.stack.running("db")

        with site.client.undisturbed():
            deploy_without_changes(project)
            release_with_a_migration(project)
            prune_and_roll_back(project)
        lose_the_builder(project)
        with site.client.undisturbed():
            add_a_node(project)

        assert site.stack.running("db") == database
        assert [path for _, path, _ in site.stack.registry.requests() if "shop" in path] == []
        site.stack.back_up()
        site.check_dumps()


def web_nodes(site):
    tasks = site.stack.tasks("web", "Running")
    return {task["Node"] for task in tasks if task["DesiredState"] == "Running"}


def releases_served(site):
    return {site.client.write(target).release for target in site.client.targets * 6}


def deploy_without_changes(project):
    tasks = {task["ID"] for task in project.site.stack.tasks()}
    project.deploy()
    assert {task["ID"] for task in project.site.stack.tasks()} == tasks


def release_with_a_migration(project):
    """Release code that needs a new column. The first attempt has a mistake in its migration."""
    site = project.site
    tasks = site.stack.running()
    project.replace("web/shop.py", '"RELEASE", "1"', '"RELEASE", "2"')
    project.replace("web/shop.py", "VALUES (%s)", "(number, note) VALUES (%s, 'new')")
    project.append("web/schema.sql", "ALTER TABLE orders ADD COLUMN IF NOT EXISTS note txt;")
    assert 'type "txt" does not exist' in project.deploy(status=1).stderr
    assert site.stack.running() == tasks

    project.replace("web/schema.sql", "txt", "text")
    project.deploy()
    assert releases_served(site) == {"2"}
    notes = project.query("SELECT DISTINCT coalesce(note, 'old') FROM orders ORDER BY 1")
    assert notes.split() == ["new", "old"]


def prune_and_roll_back(project):
    """Roll back to an image that no engine has any longer."""
    site, stack = project.site, project.site.stack
    prune(project, web_image(stack, "PreviousSpec"))
    project.swarm("service", "rollback", "shop_web")
    stack.await_update("web", "rollback_completed")
    assert releases_served(site) == {"1"}


def web_image(stack, spec):
    return stack.inspect("web")[spec]["TaskTemplate"]["ContainerSpec"]["Image"]


def prune(project, unused_image):
    site, stack = project.site, project.site.stack
    stack.wait(lambda: len(stack.running("web")) == 3, "an old task still runs")
    for host in MANAGERS:
        stack.docker("system", "prune", "--all", "--force", socket=site.socket(host))
        tags = project.engines[host].docker("images", "--format={{.Repository}}:{{.Tag}}")
        assert parse(unused_image).local_tag not in tags.split()


def lose_the_builder(project):
    """Destroy ``m1``. Requests that its replica was handling may fail."""
    site, stack = project.site, project.site.stack
    project.move_to("m2")
    site.client.targets.remove(site.proxy("m1"))
    lost, others = ("m1",), ("m2", "m3", "w1")
    with site.client.writing():
        site.lab.set_faults(
            [Partition(sources=lost, targets=others), Partition(sources=others, targets=lost)]
        )
        site.lab.kill("m1")
        project.engines["m1"].stop(signal.SIGKILL)
        project.engines.pop("m1").destroy()
        inspect = ("node", "inspect", "--format={{.Status.State}}", "m1")
        eventually(lambda: stack.operator.attempt(*inspect).stdout, "down\n", seconds=240)
        project.swarm("node", "demote", "m1")
        eventually(lambda: project.attempt("node", "rm", "m1").returncode, 0)
        stack.await_converged()
    site.client.await_service()
    assert web_nodes(site) == {"m2", "m3"}
    assert not site.client.lost()


def add_a_node(project):
    site, lab = project.site, project.site.lab
    lab.join("w1", lab.state.require("m2").address, lab.tokens("m2")["worker"])
    lab.await_ready("m2", 3)
    project.swarm("service", "rebalance", "--detach=false", "shop_web")
    assert web_nodes(site) == {"m2", "m3", "w1"}
    replica = project.engines["w1"].docker("ps", "--quiet", "--filter=name=shop_web").strip()
    eventually(lambda: site.client.write(site.proxy("m2")).replica, replica)


def test_two_broken_releases_are_rolled_back_after_a_prune_and_a_change_of_leader():
    with project_on(*MANAGERS) as project:
        site, stack = project.site, project.site.stack
        project.append("web/schema.sql", "CREATE TABLE IF NOT EXISTS runs (id serial);")
        project.append("web/schema.sql", "INSERT INTO runs DEFAULT VALUES;")
        project.deploy()
        site.client.await_service()
        first_image = web_image(stack, "Spec")
        database = stack.running("db")

        with site.client.undisturbed():
            project.replace("web/shop.py", '"RELEASE", "1"', '"RELEASE", "2"')
            project.deploy()
            ship_two_broken_releases(project)
            prune(project, first_image)
            project.move_to(change_leader(site.lab))
            for file in "web/Dockerfile", "compose.yaml":
                (project.directory / file).unlink()
            migrations = {task["ID"] for task in stack.tasks("migrate")}

            for number in "2", "1":
                output = project.swarm("compose", "rollback", "-p", "shop")
                assert output.endswith(f"shop is rolled back to release {number}.")
                assert releases_served(site) == {number}

        assert {task["ID"] for task in stack.tasks("migrate")} <= migrations
        assert project.query("SELECT count(*) FROM runs") == "4"
        assert stack.running("db") == database
        outcomes = project.swarm("compose", "releases", "-p", "shop", "--format={{.Outcome}}")
        assert outcomes.split() == ["succeeded"] * 2 + ["failed"] * 2 + ["succeeded"] * 2


def ship_two_broken_releases(project):
    """Their migrations succeed, but the web server cannot load the application."""
    for old, new in ("def application(", "def app("), ("def app(", "def main("):
        project.replace("web/shop.py", old, new)
        assert "run: swarm compose rollback -p shop 2" in project.deploy(status=1).stderr


def change_leader(lab):
    """Suspend the leader's manager until another one leads, and return that one's host."""
    old = leader_of(lab, "m1")
    witness = others(old)[0]
    leaders = ("swarm", "node", "ls", "--format={{.Hostname}} {{.ManagerStatus}}")
    with suspended(find_module(lab.state, old, "manager")):
        eventually(
            lambda: lab.run(witness, *leaders).stdout,
            lambda nodes: "Leader" in nodes and f"{old} Leader" not in nodes,
            seconds=120,
        )
    await_managers(lab, witness, len(MANAGERS))
    return leader_of(lab, witness)


def test_https_gets_a_certificate_and_keeps_it_when_the_proxy_is_replaced(tmp_path):
    with project_on("m1", "m2") as project:
        site, stack = project.site, project.site.stack
        netns, address = site.lab.state.underlay_netns, site.lab.state.require("m2").address
        stack.override(web={"deploy": {"replicas": 1}})
        project.deploy()

        def curl(*arguments):
            trust = ("--cacert", authority.root_certificate)
            return acme.curl(netns, *trust, "--connect-to", f"::{address}:", *arguments)

        with acme.pebble(netns, GATEWAY, tmp_path, target=address) as authority:
            turn_on_https(project, authority)
            eventually(lambda: curl(f"https://{DOMAIN}/orders"), "[]\n", seconds=240)
        assert "replica" in curl("-XPUT", f"https://{DOMAIN}/orders/7")
        redirect = curl("-o/dev/null", "-w%{redirect_url}", f"http://{DOMAIN}/orders")
        assert redirect == f"https://{DOMAIN}/orders"
        assert "Failed to connect" in curl(f"http://{DOMAIN}:8000/orders")
        eventually(lambda: [task["Node"] for task in stack.tasks("proxy", "Running")], ["m2"])

        # The authority has stopped, so the certificate can only come from the volume.
        proxy = stack.running("proxy")
        stack.docker("service", "update", "--force", "shop_proxy")
        assert stack.running("proxy").isdisjoint(proxy)
        eventually(lambda: curl(f"https://{DOMAIN}/orders"), "[7]\n")


def turn_on_https(project, authority):
    """Deploy with the ``.env`` file of the example's README, adapted to the lab."""
    variables = dict(line.split("=") for line in example("shop-https").splitlines())
    in_lab = {"DOMAIN": DOMAIN, "PROXY_NODE": "m2", "ACME_SERVER": authority.url}
    assert in_lab.keys() <= variables.keys()
    variables["COMPOSE_FILE"] += ":compose.override.yaml"
    for name, value in (variables | in_lab).items():
        project.append(".env", f"{name}={value}")
    project.site.stack.override(
        proxy={
            "environment": {"LEGO_CA_CERTIFICATES": "/pebble.pem"},
            "volumes": [f"{authority.server_certificate}:/pebble.pem:ro"],
        }
    )
    project.deploy()
