"""A policy ends connections that are on the fast path."""

from __future__ import annotations

import pytest
from support.namespaces.conversations import Conversation
from support.namespaces.policy_routers import routers_in, task

from swarm.settings.policy import ALLOW

pytestmark = pytest.mark.long

VIP = "10.0.9.1"
ALLOWED = {"api": {}, "web": {}, "db": {ALLOW: "1024-65535, 1024-65535/udp from api"}}


@pytest.mark.parametrize(
    ("side", "home"), [(0, 1), (1, 1), (0, 0)], ids=["client", "server", "same node"]
)
def test_either_node_revokes_a_cached_connection_at_once(tmp_path, side, home):
    """By removing its rule, or because the client's address has a new owner."""
    with routers_in(tmp_path) as routers:
        routers.describe("enforce", ALLOWED)
        api = routers.box(routers.one, task("api"))
        db = routers.box(routers.nodes[home], task("db"))
        routers.virtual(VIP, db)
        paths, nodes = [each.router(routers.net) for each in routers.nodes], [routers.nodes[side]]
        for address in (db.v4, db.v6, VIP):
            for udp, revoke in (
                (False, lambda: routers.describe("enforce", ALLOWED | {"db": {}}, nodes=nodes)),
                (True, lambda: routers.own((api, task("web")), nodes=nodes)),
            ):
                with Conversation(api.process.netns, db.process.netns, address, udp=udp) as talk:
                    assert talk.bypasses(paths)
                    routers.describe("enforce", ALLOWED | {"other": {}})
                    assert talk.bypasses(paths), "an allowed connection returns to the fast path"
                    revoke()
                    assert not talk.arrives(reply=True, seconds=0.05)
                    assert not talk.arrives(seconds=0.05)
                routers.describe("enforce", ALLOWED)
                routers.own((api, task("api")))
