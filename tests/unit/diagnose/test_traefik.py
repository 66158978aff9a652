"""Which services need Traefik's network label."""

from __future__ import annotations

import pytest

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarmctl.warnings import traefik

RULE = {"traefik.http.routers.git.rule": "Host(`git`)"}


def service(labels=RULE, networks=("n1",), modes=(types_pb2.PUBLISH_MODE_INGRESS,), **container):
    return ServiceSpec(
        annotations={"name": "git", "labels": labels},
        task={"container": container, "networks": [{"target": name} for name in networks]},
        endpoint={"ports": [{"target_port": 22, "publish_mode": mode} for mode in modes]},
    )


@pytest.mark.parametrize(
    ("options", "lacks"),
    [
        ({}, True),
        ({"image": "traefik/whoami"}, True),
        ({"image": "registry:5000/traefik:v3@sha256:00"}, False),
        ({"labels": {}}, False),
        ({"labels": RULE | {"traefik.enable": "False"}}, False),
        ({"labels": RULE | {"traefik.swarm.network": "web"}}, False),
        ({"labels": RULE | {"traefik.docker.network": "web"}}, False),
        ({"networks": ()}, False),
        ({"modes": ()}, False),
        ({"modes": (types_pb2.PUBLISH_MODE_HOST,)}, False),
    ],
)
def test_a_routed_service_in_the_mesh_needs_the_label(options, lacks):
    assert traefik.lacks_network(service(**options)) is lacks


@pytest.mark.parametrize(
    ("container", "file", "has_default"),
    [
        ({"args": ["--providers.swarm.network=web"]}, b"", True),
        (
            {"args": ["--providers.docker.swarmMode", "--providers.docker.network", "web"]},
            b"",
            True,
        ),
        ({"env": ["TRAEFIK_PROVIDERS_SWARM_NETWORK=web"]}, b"", True),
        ({"env": ["TRAEFIK_PROVIDERS_SWARM_NETWORK=", "A=b"]}, b"", False),
        ({"args": ["--providers.swarm", "--providers.docker.network=web"]}, b"", False),
        ({"image": "traefik"}, b"providers:\n  swarm:\n    network: web\n", True),
        ({"image": "traefik"}, b'[providers.swarm]\nnetwork = "web"\n', True),
        ({"image": "traefik"}, b"providers:\n  swarm:\n    # network: web\n", False),
    ],
)
def test_a_default_network_is_recognised(container, file, has_default):
    proxy = service(**container)
    assert traefik.is_traefik(proxy)
    assert traefik.has_default_network([proxy], [file]) is has_default


def test_the_advice_names_the_network_that_traefik_is_on():
    spec, names = service(networks=("n0", "n1")), {"n0": "back", "n1": "web"}
    assert "traefik.swarm.network=web " in traefik.advice(spec, [service()], names).remedy
    assert "traefik.swarm.network=NETWORK " in traefik.advice(spec, [], names).remedy
