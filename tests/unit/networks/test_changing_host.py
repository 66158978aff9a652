"""What a node's networks do when the managers or the host's name servers go away."""

from __future__ import annotations

from support.samples.networks import SampleNode, request
from support.waiting import until

from agent.networks import allocation


async def test_leaving_does_not_wait_for_managers_that_are_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(allocation, "RELEASE_POLL", 0.01)
    world = SampleNode(tmp_path)
    async with world.start() as networks:
        await networks.connector.attach(request())
        world.session.up.clear()
        world.session.last_error = "connection refused"
        await world.service.leave(3600)
        assert networks.attachments() == []


async def test_running_containers_follow_the_hosts_name_servers(tmp_path, monkeypatch):
    servers = ["192.0.2.1"]
    monkeypatch.setattr("agent.dns.resolvconf.name_servers", lambda *_: tuple(servers))
    monkeypatch.setattr("agent.networks.service.RESOLV_CONF_POLL", 0.001)
    world = SampleNode(tmp_path)
    async with world.start() as networks:
        await networks.connector.attach(request())
        assert "192.0.2.1" in str(world.dns.upstreams)
        servers[0] = "192.0.2.2"
        await until(lambda: "192.0.2.2" in str(world.dns.upstreams))
