"""dockerd's ``default-network-opts`` in the converted networks, and on the hosts that follow."""

import time

import pytest
from support.docker.docker_files import network, state_of

from manager.cluster.default_encryption import with_default_encryption
from manager.migrate.convert import convert
from swarm.contract import MTU_OPTION, VNI_OPTION
from swarm.docker.network_choice import NetworkChoice
from swarm.model import NetworkSpec
from swarmctl.migrate.network_defaults import advise_on_encryption, after_takeover

ENCRYPTED = {"encrypted": ""}
DEFAULTS = ENCRYPTED | {MTU_OPTION: "1280"}


def blue(options, **spec):
    made = network("blue", **spec)
    made.driver_state.options.update(options)
    made.spec.driver_config.options.update(options)
    return made


def converted(defaults, *items, **choice):
    networks = NetworkChoice(defaults=defaults, **choice)
    return convert(state_of(*items), time.time_ns(), networks=networks)


@pytest.mark.parametrize(
    ("own", "spec", "expected", "codes"),
    [
        ({}, {}, DEFAULTS, []),
        ({}, {"ingress": True}, DEFAULTS, []),
        ({MTU_OPTION: "9000"}, {}, ENCRYPTED | {MTU_OPTION: "9000"}, []),
        ({}, {"network": "template"}, {}, []),
        ({}, {"ipv6_enabled": True}, ENCRYPTED, ["different"]),
    ],
)
def test_networks_get_the_options_that_the_engine_would_add(own, spec, expected, codes):
    result = converted(DEFAULTS, blue(own, **spec))
    stored = result.view.networks.require("blue")
    options = dict(stored.driver_state.options)
    del options[VNI_OPTION]
    assert options == expected
    assert not expected or stored.spec.driver_config.options == expected
    assert [finding.code for finding in result.findings] == codes


def test_a_bridged_network_stays_encrypted():
    result = converted(DEFAULTS, blue({}), bridged=("blue",))
    assert "encrypted" in result.view.networks.require("blue").driver_state.options
    assert [finding.code for finding in result.findings] == ["bridged"]


def test_later_networks_are_encrypted_only_if_that_was_the_default():
    spec = NetworkSpec()
    assert (
        with_default_encryption(converted(DEFAULTS).view, spec).driver_config.options == ENCRYPTED
    )
    assert with_default_encryption(converted({MTU_OPTION: "1400"}).view, spec) == spec


@pytest.mark.parametrize(
    ("stored", "copies", "defaults", "losses"),
    [
        (DEFAULTS, {"blue": DEFAULTS}, DEFAULTS, []),
        ({}, {"blue": {}}, DEFAULTS, []),  # added to the file since Docker's start
        ({}, {"blue": ENCRYPTED}, {}, ["encryption"]),  # removed from it
        ({}, {}, ENCRYPTED, ["encryption"]),
        (ENCRYPTED, {"blue": DEFAULTS}, DEFAULTS, [None]),
        (ENCRYPTED, {"blue": {}}, {}, [None]),
    ],
)
def test_a_worker_warns_if_its_options_change(stored, copies, defaults, losses):
    findings = after_takeover([blue(stored)], copies, defaults)
    assert [finding.get("Loss") for finding in findings] == losses


@pytest.mark.parametrize(
    ("problem", "defaults", "is_taken_over", "advice"),
    [
        ("network blue is encrypted: no ESP", ENCRYPTED, False, "from default-network-opts"),
        ("network blue is encrypted: no ESP", {}, True, "--opt encrypted=false"),
        ("network blue is encrypted: no ESP", {}, False, "unchanged"),
        ("no VXLAN", ENCRYPTED, False, "unchanged"),
    ],
)
def test_a_host_that_cannot_encrypt_gets_a_way_to_migrate(problem, defaults, is_taken_over, advice):
    finding = {"Code": "kernel", "Problem": problem, "Advice": "unchanged"}
    advise_on_encryption([finding], defaults, is_taken_over=is_taken_over)
    assert advice in finding["Advice"]
