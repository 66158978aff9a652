"""What is read from Docker's answers."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from agent.engines.descriptions import read_container
from agent.gossip.networkdb.wire import MAX_VALUE
from agent.gossip.records import MAX_LIST
from agent.networks.attachment import MAX_ALIASES, MAX_LINKS, MAX_NAME
from swarm.docker.sockets import root_of

ID = "c" * 64


def container(**endpoint: Any) -> Any:
    networks = {"blue": {"EndpointID": "e1", **endpoint}}
    return {
        "Id": ID,
        "Name": "/web",
        "State": {"StartedAt": "2026-01-01T00:00:00Z"},
        "Config": {"Labels": None},
        "NetworkSettings": {"Networks": networks},
    }


def test_a_container_is_new_until_its_first_start() -> None:
    """The checks of new containers must not depend on whether a busy dockerd lists them in time."""
    assert not read_container(container()).is_new
    assert read_container(container() | {"State": {"StartedAt": "0001-01-01T00:00:00Z"}}).is_new


@pytest.mark.parametrize(
    "endpoint",
    [
        {"Aliases": ["www", ID[:12]]},  # Docker 20.10
        {"Aliases": ["www"], "DNSNames": ["web", "www", ID[:12]]},  # since Docker 25
    ],
)
def test_only_further_names_are_aliases(endpoint: dict[str, Any]) -> None:
    found = read_container(container(**endpoint))
    assert (found.name, found.aliases) == ("web", {"e1": ("www",)})


def test_aliases_are_limited() -> None:
    many = [f"alias{number}" for number in range(MAX_ALIASES + 9)]
    found = read_container(container(Aliases=["x" * 300, *many]))
    assert found.aliases["e1"] == tuple(many[:MAX_ALIASES])
    assert read_container(container(Aliases=None)).aliases == {"e1": ()}


def test_the_most_aliases_fit_into_a_gossip_entry() -> None:
    framing, other_fields = 3, 2048
    assert MAX_ALIASES < MAX_LIST
    assert MAX_ALIASES * (MAX_NAME + framing) + other_fields < MAX_VALUE


def test_an_engine_in_our_mount_namespace_has_our_root(tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    with socket.socket(socket.AF_UNIX) as engine:
        engine.bind(str(path))
        with pytest.raises(ConnectionRefusedError):
            root_of(path)
        engine.listen()
        assert root_of(path) == Path("/")


def test_links_are_read_in_all_forms_and_limited() -> None:
    found = read_container(container(Links=["db:store", "/cache:/web/redis", "plain"]))
    assert found.links == {"e1": (("store", "db"), ("redis", "cache"), ("plain", "plain"))}
    many = [f"db:alias{number}" for number in range(MAX_LINKS + 1)]
    assert len(read_container(container(Links=many)).links["e1"]) == MAX_LINKS
