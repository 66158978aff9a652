"""What ``swarm policy check`` finds."""

from __future__ import annotations

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.settings.policy import ALLOW, MODE, STACK_LABEL
from swarmctl.diagnose.health.policy_findings import as_checks
from swarmctl.warnings.policy import Specs
from swarmctl.warnings.spec_warnings import network_warnings, service_warnings


def service(name, rules="", networks=("back",), ports=(), labels=None):
    """``ports`` are pairs of a published and a target port.

    A name such as ``shop_db`` is in a stack.
    """
    labels = (labels or {}) | ({ALLOW: rules} if rules else {})
    labels |= {STACK_LABEL: name.partition("_")[0]} if "_" in name else {}
    return ServiceSpec(
        annotations={"name": name, "labels": labels},
        task={"networks": [{"target": f"id-{each}"} for each in networks]},
        endpoint={"ports": [{"published_port": a, "target_port": b} for a, b in ports]},
    )


def network(name, mode="enforce", labels=None, **more):
    return NetworkSpec(annotations={"name": name, "labels": {MODE: mode} | (labels or {})}, **more)


NETWORKS = (
    network("back"),
    network("lobby", attachable=True),
    network("trial", "audit"),
    network("front", "open"),
)
OTHERS = (
    service("shop_api", networks=("back", "lobby", "trial", "front"), labels={"role": "api"}),
    service("blog_feed"),
    service("far", networks=("front",)),
)


def cluster(*services, networks=NETWORKS):
    return Specs((*OTHERS, *services), {f"id-{each.annotations.name}": each for each in networks})


def found(*services, **options):
    return list(cluster(*services, **options).findings())


@pytest.mark.parametrize(
    "server",
    [
        service("shop_db", "5432 from api, shop_api, service:blog_feed, stack, stack:blog"),
        service("shop_db", "all from label:role=api, 10.8.0.0/24, any; icmp from db"),
        service("shop_db", "none"),
        service("shop_db", "22 from container:backup", networks=("lobby",)),
        service("shop_web", "80 from any", ports=[(8080, 80)]),
        service("shop_web", networks=("front",), ports=[(8080, 80)]),
        service("web", labels={"swarm.autoscale": "1", "overswarm-demo": "x", "allow": "none"}),
    ],
)
def test_sound_settings_have_no_findings(server):
    assert found(server) == []


@pytest.mark.parametrize(
    ("port", "clients", "faults"),
    [
        (8080, "10.0.0.0/8", []),
        (8080, "10.0.0.0/8, ::/0", ["published-port"]),
        (8080, "10.0.0.1/8", ["invalid"]),
        (80, "10.0.0.0/8", ["invalid", "published-port"]),
    ],
)
def test_an_allowlist_covers_its_published_port(port, clients, faults):
    web = service("web", ports=[(8080, 80)], labels={f"overswarm.clients.{port}": clients})
    assert [finding.fault for finding in found(web)] == faults


def test_the_advice_for_a_published_port_brings_no_other_finding():
    def findings(rules):
        return found(service("shop_web", rules, ("front", "back"), ports=[(8080, 80)]))

    (published,) = findings("")
    assert "'80 from any'" in published.fix
    assert findings("80 from any") == []
    assert "front is open" in findings("80 from any; 81 from api")[0].text


@pytest.mark.parametrize(
    ("client", "text"),
    [
        ("apj", "matches no service: did you mean 'api'?"),
        ("API", "did you mean 'api'?"),
        ("feed", "did you mean 'blog_feed'?"),
        ("ANY", "write 'any'"),
        ("all", "write 'any'"),
        ("9187", "ports come before 'from'"),
        ("backup", "write 'container:backup'"),
        ("far", "attach far to back"),
        ("stack:blag", "matches no service"),
        ("label:rol=api", "matches no service"),
        ("container:api", "write 'api' to select the service"),
        ("container:backup", "need an attachable network"),
    ],
)
def test_a_client_that_matches_nobody(client, text):
    (finding,) = found(service("shop_db", f"5432 from api, {client}"))
    assert (finding.fault, finding.name, finding.is_problem) == (
        "unmatched-client",
        "shop_db",
        True,
    )
    assert text in str(finding)


@pytest.mark.parametrize(
    ("server", "fault", "is_problem", "text"),
    [
        (service("db", "none", ("front",)), "open-network", True, "--policy enforce front"),
        (service("db", "none", ("front", "back")), "open-network", True, "can reach db"),
        (service("db", "none", ()), "open-network", True, "on no overlay network"),
        (service("shop_db", "none", ("trial",)), "audit-mode", False, "deploying a stack does not"),
        (service("db", "none", ports=[(1, 5432)]), "published-port", True, "publishes port 5432,"),
        (service("web", ports=[(1, 80)]), "published-port", False, "'80 from any'"),
        (service("web", ports=[(1, 80)]), "published-port", False, "label overswarm.clients.1"),
        (service("db", "1 from label:a=b", ("lobby",)), "unmatched-client", False, "standalone"),
        (service("db", "1 to any"), "invalid", True, "rules look like"),
        (service("db", labels={"overswarm.owner": "x"}), "ignored-label", True, "no such setting"),
    ],
)
def test_rules_that_protect_less_than_they_seem_to(server, fault, is_problem, text):
    (finding,) = found(server)
    assert (finding.fault, finding.is_problem) == (fault, is_problem)
    assert text in str(finding)


def test_the_published_port_in_place_of_the_target():
    findings = found(service("shop_db", "35432 from api", ports=[(35432, 5432)]))
    assert [each.fault for each in findings] == ["published-port", "wrong-port"]
    assert findings[1].fix.endswith("listen on, 5432")


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("overswam.outbound", "none", "did you mean overswarm.outbound?"),
        ("overswarm_outbound", "none", "did you mean overswarm.outbound?"),
        ("over-swarm.outbound", "443 to any", "did you mean overswarm.outbound?"),
        ("swarm.outbound", "none", "did you mean overswarm.outbound?"),
        ("com.overswarm.allow", "80 from api", "did you mean overswarm.allow?"),
        ("overswarm.egress", "none", "did you mean overswarm.outbound?"),
        ("overswarm.deny", "all from any", "did you mean overswarm.allow?"),
        ("overswarm.firewall", "80 from api", "did you mean overswarm.allow?"),
        ("overswarm.outbound: none", "", "write 'overswarm.outbound=none'"),
    ],
)
def test_a_mistyped_restriction_is_a_problem_and_a_warning(key, value, text):
    spec = service("db", labels={key: value})
    (finding,), (warning,) = found(spec), service_warnings(spec)
    assert (finding.is_problem, finding.text) == (True, f"service db: {warning}")
    assert text in warning


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (network("n", "open", {"overswam.policy": "enforce"}), "did you mean overswarm.policy?"),
        (network("n", "open", driver_config={"options": {"overswam.policy": "audit"}}), "labels"),
    ],
)
def test_a_mistyped_mode(spec, text):
    (finding,), (warning,) = found(networks=[spec]), network_warnings(spec)
    assert (finding.is_problem, finding.text) == (True, f"network n: {warning}")
    assert text in warning


def test_the_rules_of_a_network():
    rules = {f"{ALLOW}.shop_api": "80 from blog_feed", f"{ALLOW}.mail": "25 from shop_apj"}
    findings = found(networks=[network("back", "open", rules)])
    assert [each.fault for each in findings] == [
        "open-network",
        "unmatched-client",
        "ignored-label",
    ]


def test_a_stack_file_changes_no_existing_network():
    wanted = network("trial", "enforce", {f"{ALLOW}.mail": "25 from any"})
    db = service("shop_db", "5432 from api, worker", networks=())
    worker = service("shop_worker", networks=())
    db.task.networks.add(target="trial")
    worker.task.networks.add(target="trial")
    findings = list(cluster().of_stack(Specs([db, worker], {"trial": wanted})))
    assert [each.fault for each in findings] == [*2 * ["unchanged-network"], "audit-mode"]
    assert findings[0].text == "the file says enforce, but network trial stays in audit mode"
    assert [each.status for each in as_checks(findings)] == ["failed", "failed", "warning"]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({}, {"overswarm.L2": "true"}, ["stays routed, although overswarm.l2 has changed"]),
        ({"overswarm.l2": "true"}, {}, ["stays bridged, although overswarm.l2 has changed"]),
        ({}, {"encrypted": ""}, ["does not get the file's option encrypted"]),
        ({"overswarm.l2": "yes", "encrypted": ""}, {"overswarm.l2": "true"}, []),
    ],
)
def test_a_stack_file_changes_no_option_of_an_existing_network(old, new, expected):
    present, wanted = (network("lan", "open", driver_config={"options": x}) for x in (old, new))
    findings = list(Specs((), {"id": present}).of_stack(Specs((), {"lan": wanted})))
    assert [each.text.removeprefix("network lan ") for each in findings] == expected
    assert not any(each.is_problem for each in findings)


def test_a_label_in_place_of_the_option_for_bridging_is_reported():
    spec = network("lan", "open", {"overswarm.l2": "true"})
    (warning,) = network_warnings(spec)
    assert "set it with --opt" in warning
    assert [each.fault for each in Specs((), {"id": spec}).findings()] == ["ignored-label"]


def test_the_members_of_an_external_network_are_known_only_in_a_cluster():
    db = service("shop_db", "5432 from blog_feed, nobody", networks=())
    db.task.networks.add(target="back")
    stack = Specs([db], unknown=["back"])
    assert [each.is_problem for each in Specs().of_stack(stack)] == [False, False]
    assert [each.is_problem for each in cluster().of_stack(stack)] == [True]


def test_no_policy_is_advised_for_a_bridged_network():
    driver = {"name": "overlay", "options": {"overswarm.l2": "true"}}
    networks = (*NETWORKS, network("lan", "open", driver_config=driver))
    (finding,) = found(service("web", "none", networks=("lan",)), networks=networks)
    assert "cannot have a policy" in finding.fix
