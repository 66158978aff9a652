"""Which restrictions survive a deployment or a rollback."""

import shlex
from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy as start
from support.managers.scheduling.services import labelled

from manager.cluster.services import roll_back_service
from swarm import model
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.kept_restrictions import (
    Occasion,
    explain,
    from_file,
    keep_restrictions,
    restrictions,
)
from swarm.settings.policy import ALLOW, OUTBOUND
from swarm.settings.rule_widths import allows_more

DB, WEB, RANGE = f"{CLIENTS}.5432", f"{CLIENTS}.80", f"{CLIENTS}.5000-6000"
ONE, OFFICE = "10.0.0.1", "10.0.0.0/8"
PORTS = ((80, 80), (5432, 5432))


def service(labels, ports=PORTS):
    configs = tuple(model.PortConfig(published_port=it[0], target_port=it[1]) for it in ports)
    return model.ServiceSpec(
        annotations=model.Annotations(name="db", labels=labels),
        endpoint=model.EndpointSpec(ports=configs),
    )


def deploy(current, file, ports=PORTS, occasion=Occasion.DEPLOYMENT):
    return keep_restrictions(current, service(from_file(file), ports), occasion)


def held(spec):
    return restrictions(spec.annotations.labels)


@pytest.mark.parametrize(
    ("first", "command", "second", "expected"),
    [
        ({}, {DB: ONE}, {}, {DB: ONE}),
        ({}, {CLIENTS: ONE}, {}, {CLIENTS: ONE}),
        ({}, {RANGE: ONE}, {}, {RANGE: ONE}),
        ({}, {f"{PUBLISH}.5432/tcp": ONE}, {}, {f"{PUBLISH}.5432/tcp": ONE}),
        ({}, {OUTBOUND: "none", ALLOW: "1 from a"}, {}, {OUTBOUND: "none", ALLOW: "1 from a"}),
        # The file's own restrictions follow the file.
        ({DB: ONE, PUBLISH: ONE, OUTBOUND: "none", ALLOW: "none"}, {}, {}, {}),
        ({DB: ONE}, {}, {DB: OFFICE}, {DB: OFFICE}),
        ({WEB: ONE}, {DB: ONE}, {}, {DB: ONE}),
        # A new value lifts a restriction, but one that the command has overridden does not.
        ({}, {DB: ONE}, {DB: "any"}, {DB: "any"}),
        ({}, {f"{DB}/tcp": ONE}, {DB: "any"}, {DB: "any"}),
        ({}, {PUBLISH: ONE}, {PUBLISH: "0.0.0.0"}, {PUBLISH: "0.0.0.0"}),
        ({}, {CLIENTS: ONE}, {WEB: "any"}, {CLIENTS: ONE, WEB: "any"}),
        ({}, {OUTBOUND: "none"}, {OUTBOUND: "all to any"}, {OUTBOUND: "all to any"}),
        ({DB: "any"}, {DB: ONE}, {DB: "any"}, {DB: ONE}),
        ({DB: OFFICE}, {DB: ONE}, {}, {DB: ONE}),
        ({WEB: "any"}, {CLIENTS: ONE}, {WEB: "any"}, {CLIENTS: ONE, WEB: "any"}),
        ({}, {DB: ONE}, {CLIENTS: "any"}, {CLIENTS: "any", DB: ONE}),
        ({ALLOW: "1 from a, b"}, {ALLOW: "1 from a"}, {ALLOW: "1 from a, b"}, {ALLOW: "1 from a"}),
        # What a command has opened, the file closes again.
        ({DB: ONE}, {DB: OFFICE}, {DB: ONE}, {DB: ONE}),
        ({CLIENTS: ONE}, {DB: "any"}, {CLIENTS: ONE}, {CLIENTS: ONE}),
        ({ALLOW: "1 from a"}, {ALLOW: "all from any"}, {ALLOW: "1 from a"}, {ALLOW: "1 from a"}),
    ],
)
def test_a_deployment_keeps_what_a_command_has_closed(first, command, second, expected):
    deployed = deploy(service(from_file(first) | command), second)
    assert held(deployed) == expected
    assert deploy(deployed, second) == deployed

    labels = dict(deployed.annotations.labels)
    for option in shlex.split(explain("db", second, labels).partition("run: ")[2])[3:-1]:
        name, key, *value = option.split("=", 2)
        if name == "--label-rm":
            del labels[key]
        else:
            labels[key] = value[0]
    assert held(deploy(service(labels), second)) == second


def test_a_file_can_take_a_restriction_over():
    adopted = deploy(service({DB: ONE}), {DB: ONE})
    assert held(deploy(adopted, {})) == {}


def test_a_restriction_follows_its_port_and_waits_for_it():
    moved = deploy(service({DB: ONE}), {}, [(5433, 5432)])
    assert held(moved) == {f"{CLIENTS}.5433/tcp": ONE}
    for others in ([], [(80, 80)]):
        assert held(deploy(deploy(moved, {}, others), {})) == {f"{DB}/tcp": ONE}
    assert held(deploy(service({CLIENTS: ONE}, []), {}, [])) == {CLIENTS: ONE}


def test_ranges_of_a_command_and_a_file_do_not_overlap():
    ports = [(number, number) for number in range(1, 7)]
    kept = deploy(service({f"{CLIENTS}.1-4": ONE}, ports), {f"{CLIENTS}.3-6": "none"}, ports)
    assert held(kept) == {f"{CLIENTS}.1-2/tcp": ONE, f"{CLIENTS}.3-6/tcp": "none"}


@pytest.mark.parametrize(
    ("first", "second", "command", "manual", "automatic"),
    [
        ({}, {}, {DB: ONE, OUTBOUND: "none"}, {DB: ONE, OUTBOUND: "none"}, None),
        ({DB: "any"}, {}, {DB: ONE}, {DB: ONE}, None),
        ({OUTBOUND: "1 to any"}, {}, {OUTBOUND: "none"}, {OUTBOUND: "none"}, None),
        ({}, {DB: ONE}, {}, {DB: ONE}, None),
        ({DB: OFFICE}, {DB: ONE}, {}, {DB: OFFICE}, {DB: ONE}),
        ({ALLOW: "1 from a"}, {ALLOW: "1 from b", OUTBOUND: "none"}, {}, {ALLOW: "1 from a"}, None),
    ],
)
def test_a_rollback_opens_no_port(first, second, command, manual, automatic):
    current = service(from_file(second) | command)
    assert held(deploy(current, first, occasion=Occasion.AUTOMATIC_ROLLBACK)) == (
        automatic or manual
    )
    restored = deploy(current, first, occasion=Occasion.ROLLBACK)
    assert held(restored) == manual
    assert held(deploy(restored, {})) == command


def test_a_rollback_removes_a_port_of_the_file_with_its_restriction():
    current = service(from_file({DB: ONE}))
    assert held(deploy(current, {}, [(80, 80)], Occasion.ROLLBACK)) == {}


def test_an_automatic_rollback_names_the_command_even_when_it_is_over(world):
    spec = world.spec("web")
    start(world, spec)
    world.update("web", lambda old: labelled(old, {CLIENTS: "none"}))
    world.call(lambda tx: roll_back_service(tx, tx.services.require("web"), failure="failed"))
    world.run(60)
    web = world.store.view.services.require("web")
    assert web.spec == labelled(spec, {CLIENTS: "none"})
    assert web.update_status.message == (
        "rollback completed; it keeps its restrictions; to lift them, run:"
        f" swarm service update --label-rm={CLIENTS} web"
    )
    world.update("web", lambda old: replace(old, annotations=spec.annotations))
    assert world.store.view.services.require("web").spec == spec


@pytest.mark.parametrize(
    ("key", "narrow", "wide"),
    [
        (ALLOW, "none", "80 from a"),
        (ALLOW, "80 from a", "80 from a, b"),
        (ALLOW, "80, 90 from a", "80-90 from a"),
        (ALLOW, "icmp from a; 53/udp from 10.0.0.1", "all from any"),
        (ALLOW, "80 from 10.1.0.0/16", "80 from 10.0.0.0/8"),
        (OUTBOUND, "443 to a.example.org, *.b.example.org", "443 to *.example.org"),
        (OUTBOUND, "443 to example.org", "443 to any"),
        (OUTBOUND, "443 to any", "443, 443/udp to any"),
    ],
)
def test_rules_are_compared_by_what_they_allow(key, narrow, wide):
    assert (allows_more(key, wide, narrow), allows_more(key, narrow, wide)) == (True, False)
