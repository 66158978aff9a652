"""Secrets and configs stay as private as their files."""

from dataclasses import replace

import pytest

from swarm.docker.file_targets import FOR_USER
from swarm.features import FEATURES_LABEL
from swarm.model import EngineDescription, NodeDescription
from swarm.settings.compose import PRIVATE_FILES
from swarmctl.deploy.model import FileName, Project
from swarmctl.deploy.plan import plan
from swarmctl.deploy.translate import translate
from swarmctl.deploy.trees import Owner

KEY = FileName("secret", "key")
POSTGRES = Owner(999, 998)


def deploy(cluster, source, owner=POSTGRES, labels=None, content=b"a", **entry):
    web = {
        "image": "x",
        "secrets": [{"source": "key", **entry}],
        "deploy": {"labels": labels or {}},
    }
    config = {"name": "shop", "services": {"web": web}, "secrets": {"key": {"name": "shop_key"}}}
    owners = {KEY: owner} if owner else {}
    return translate(
        Project(config, "/shop", {KEY: content}, {KEY: source}, owners=owners), cluster
    )


def access(stack):
    assert (stack.report.errors, stack.report.warnings) == ([], [])
    (secret,) = stack.services["shop_web"].spec.task.container.secrets
    return secret.file.mode, secret.file.uid, secret.file.gid


@pytest.mark.parametrize(
    ("source", "settings", "expected"),
    [
        (0o644, {}, (0o444, "0", "0")),
        (0o600, {}, (FOR_USER | 0o600, "999", "998")),
        (0o750, {"target": "/etc/key"}, (FOR_USER | 0o750, "999", "998")),
        (0o600, {"owner": None}, (FOR_USER | 0o600, "0", "0")),
        (0o600, {"uid": "33"}, (0o600, "33", "0")),
        (0o600, {"gid": "33"}, (FOR_USER | 0o640, "999", "33")),
        (0o600, {"mode": "0444"}, (0o444, "0", "0")),
        (0o644, {"mode": "0400"}, (FOR_USER | 0o400, "0", "0")),
        (0o600, {"labels": {PRIVATE_FILES: "false"}}, (0o444, "0", "0")),
    ],
)
def test_the_mode_and_owner_of_a_new_secret(cluster, source, settings, expected):
    assert access(deploy(cluster, source, **settings)) == expected


def test_a_service_follows_its_file_and_a_laptop_keeps_the_owner(cluster, deployed):
    stack = deploy(deployed(deploy(cluster, 0o644)), 0o600)
    assert access(stack) == (FOR_USER | 0o600, "999", "998")
    assert access(deploy(deployed(stack), 0o600, owner=None)) == access(stack)


def test_an_earlier_service_keeps_its_modes_until_its_file_sets_one(cluster, deployed):
    running = deployed(deploy(cluster, 0o644))
    del running.services["shop_web"].spec.annotations.labels[PRIVATE_FILES]
    assert [step.action for step in plan(deploy(running, 0o600), running)] == ["keep"]
    running = deployed(deploy(running, 0o600, content=b"rotated"))
    assert access(deploy(running, 0o600)) == (0o444, "0", "0")
    for settings in ({"mode": "0600"}, {"target": "new"}, {"labels": {PRIVATE_FILES: "true"}}):
        assert access(deploy(running, 0o600, **settings)) == (FOR_USER | 0o600, "999", "998")


def test_a_node_that_cannot_find_the_user_needs_a_uid(cluster):
    engine = EngineDescription(labels={FEATURES_LABEL: "compose"})
    older = replace(cluster.nodes["m2"], description=NodeDescription(hostname="m2", engine=engine))
    mixed = replace(cluster, nodes={**cluster.nodes, "m2": older})
    (error,) = deploy(mixed, 0o600).report.errors
    assert "m2 (Docker or an older release)" in error
    assert "set its uid" in error
    assert access(deploy(mixed, 0o600, uid="999")) == (0o600, "999", "0")
    assert deploy(mixed, 0o600, mode="0400").report.errors == []
