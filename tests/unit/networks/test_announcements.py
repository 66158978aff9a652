"""A node announces only what runs, whatever the order of its steps, and whatever stalls."""

import asyncio
import contextlib
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.samples.networks import (
    CONTAINER,
    FakeGossip,
    name_change,
    network,
    peer_change,
    published,
    request,
    service_endpoint,
    service_request,
)
from support.waiting import until

from agent.gossip import ChangeKind, MemberState
from agent.gossip.records import EndpointRecord
from agent.networks import NetnsOwner, Stage
from agent.networks.unconfirmed import REVIEW_WAIT
from swarm.errors import HostError
from swarm.model import NetworkAttachment, Task, TaskState, TaskStatus

pytestmark = pytest.mark.usefixtures("virtual_clock")

NETNS = request().netns


@contextlib.contextmanager
def stalled(dataplane, *methods):
    """Make some calls of the data plane wait until the end of the block."""
    resumed = asyncio.Event()
    for name in methods:

        async def late(*arguments, call=getattr(dataplane, name)):  # noqa: B008
            await resumed.wait()
            return await call(*arguments)

        setattr(dataplane, name, late)
    yield
    resumed.set()


async def serving(networks):
    await service_endpoint(networks)
    networks.backends.set_stage(CONTAINER, Stage.SERVING)
    return networks.attachments()[0].endpoint_id


def is_backend(world):
    record = published(world)
    return record is not None and not record.service_disabled


async def test_gossip_that_starts_during_a_detach_gets_nothing(world):
    async with world.start(gossip=False) as networks:
        endpoint_id = await serving(networks)
        with stalled(world.dataplane, "detach"):
            detach = asyncio.create_task(networks.detacher.detach(endpoint_id))
            await until(lambda: not networks.local.by_id[network().id].endpoints.rows)
            networks.local.set_gossip(world.gossip)
            assert not world.gossip.entries
        await detach
        assert not world.gossip.entries


async def test_an_endpoint_is_withdrawn_while_another_holds_the_networks_lock(world):
    async with world.start() as networks:
        await serving(networks)
        with stalled(world.dataplane, "attach", "detach"):
            other = request(container_id="d" * 64, container_name="other")
            attach = asyncio.create_task(networks.connector.attach(other))
            await until(lambda: len(networks.attachments()) == 2)
            detach = asyncio.create_task(networks.detacher.detach_container(CONTAINER))
            await until(lambda: published(world) is None)
        await asyncio.gather(attach, detach)
        assert published(world).name == "other"


async def test_a_slow_change_does_not_bring_an_earlier_stage_back(world):
    async with world.start() as networks:
        endpoint_id = await serving(networks)
        with stalled(world.dataplane, "settle"):
            change = asyncio.create_task(networks.editor.change(endpoint_id, interface="eth7"))
            await until(networks.store.lock(CONTAINER).locked)
            networks.backends.set_stage(CONTAINER, Stage.DRAINING)
        await change
        assert networks.attachments()[0].interface == "eth7"
        assert not is_backend(world)


@pytest.mark.parametrize("seed", range(20))
async def test_a_withdrawn_endpoint_never_returns(world, seed):
    async with world.start() as networks:
        endpoint_id = await serving(networks)

        def restart_gossip():
            networks.local.set_gossip(None)
            world.gossip = FakeGossip(world.log)
            networks.local.set_gossip(world.gossip)

        steps = [
            restart_gossip,
            lambda: networks.backends.set_stage(CONTAINER, Stage.SERVING),
            lambda: networks.backends.set_portless(CONTAINER, "digest"),
            lambda: networks.backends.confirm(CONTAINER),
            lambda: world.dataplane.on_mtu_limit(network().id),
            lambda: world.dataplane.on_new_mac(endpoint_id, "02:00:00:00:00:01"),
        ]
        networks.detacher.withdraw(networks.attachments())
        for step in random.Random(seed).choices(steps, k=12):
            step()
            await asyncio.sleep(0)
            assert not world.gossip.entries


async def test_an_engine_waits_only_once_for_a_slow_data_plane(world, monkeypatch):
    """It makes two calls for each network of a container before it reports the exit."""
    async with world.start() as networks:
        endpoint_id = await serving(networks)
        with stalled(world.dataplane, "settle", "detach"):
            monkeypatch.setattr("agent.networks.detacher.DATAPLANE_TIMEOUT", 0.01)
            await networks.detacher.unless_stalled(networks.detacher.hand_back(endpoint_id, "ov1"))
            monkeypatch.setattr("agent.networks.detacher.DATAPLANE_TIMEOUT", 3600)
            await asyncio.wait_for(
                networks.detacher.unless_stalled(networks.detacher.detach(endpoint_id)), 60
            )
            assert networks.attachments()
        await until(lambda: not networks.attachments())
        await networks.detacher.unless_stalled(networks.detacher.detach(await serving(networks)))
        assert not networks.attachments(), "it waits again once the data plane has caught up"


async def test_an_engine_does_not_wait_for_a_stalled_detach(world):
    async with world.start() as networks:
        endpoint_id = await serving(networks)
        with stalled(world.dataplane, "detach"):
            world.dataplane.stalled_seconds = 20
            await networks.detacher.unless_stalled(networks.detacher.detach(endpoint_id))
            assert networks.attachments()
            assert not world.gossip.entries
        await until(lambda: not networks.attachments())


async def test_a_detach_that_the_kernel_has_refused_is_repeated(world, monkeypatch):
    async def refuse(_):
        raise HostError("no buffer space")

    async with world.start() as networks:
        await serving(networks)
        with monkeypatch.context() as patch:
            patch.setattr(world.dataplane, "detach", refuse)
            await networks.detacher.detach_container(CONTAINER)
        assert world.dataplane.endpoints
        await networks.detacher.repeat_failed_detaches()
        assert not world.dataplane.endpoints


async def test_an_address_is_detached_before_the_next_task_gets_it(world):
    async with world.start() as networks:
        await serving(networks)
        networks.detacher.withdraw(networks.attachments())
        successor = replace(service_request(), container_id="d" * 64)
        assigned = NetworkAttachment(network=network(), addresses=("10.0.1.7/24",))
        attachment = await networks.connector.attach_task(successor, "t2", assigned)
        assert networks.attachments() == [attachment]
        assert list(world.dataplane.endpoints) == [attachment.endpoint_id]


@pytest.fixture
async def restarted(world):
    """A node whose earlier agent has left a serving task."""
    async with world.start() as networks:
        await serving(networks)
    return world.restarted()


@contextlib.asynccontextmanager
async def gossiping(node):
    async with node.start(gossip=False) as networks:
        await networks.local.may_announce.wait()
        networks.local.set_gossip(node.gossip)
        yield networks


def assign(node, state=TaskState.RUNNING, desired=TaskState.RUNNING):
    node.session.has_all_tasks = True
    node.session.known["t1"] = Task(id="t1", status=TaskStatus(state=state), desired_state=desired)


@pytest.mark.parametrize(("seconds", "is_announced"), [(REVIEW_WAIT - 1, False), (3600, True)])
async def test_gossip_waits_a_while_for_the_health_of_tasks(world, seconds, is_announced):
    async def unhealthy(container_ids):
        await asyncio.sleep(seconds)
        return set(container_ids)

    async with world.start() as networks:
        await serving(networks)
        networks.store.amend(networks.attachments()[0], owner=NetnsOwner.DOCKER)
    restarted = world.restarted()
    restarted.engine = SimpleNamespace(can_run=True, unhealthy=unhealthy)
    assign(restarted)
    async with gossiping(restarted):
        assert is_backend(restarted) is is_announced


@pytest.mark.parametrize("stage", [Stage.STARTING, Stage.SERVING])
async def test_a_fallback_outlasts_a_restart_although_its_check_fails(world, stage):
    async def unhealthy(container_ids):
        return set(container_ids)

    async with world.start() as networks:
        await serving(networks)
        networks.backends.set_stage(CONTAINER, stage)
        networks.backends.set_fallback(CONTAINER, fallback=True)
        networks.store.amend(networks.attachments()[0], owner=NetnsOwner.DOCKER)
    restarted = world.restarted()
    restarted.engine = SimpleNamespace(can_run=True, unhealthy=unhealthy)
    assign(restarted)
    async with gossiping(restarted):
        assert published(restarted).fallback is (stage is Stage.STARTING)
        assert published(restarted).service_disabled


async def test_a_task_that_still_runs_is_announced_without_a_manager(restarted):
    async with gossiping(restarted):
        assert is_backend(restarted)


@pytest.mark.parametrize("has_manager", [False, True])
async def test_a_task_without_a_process_is_not_announced(restarted, has_manager):
    restarted.empty_namespaces = {NETNS}
    if has_manager:
        assign(restarted)
    async with gossiping(restarted) as networks:
        assert not restarted.gossip.entries
        assert not networks.local.by_id[network().id].endpoints.rows
        assert networks.store.exited_tasks == {"t1"}


async def test_a_task_that_exits_while_no_manager_answers_is_withdrawn(restarted):
    async with gossiping(restarted):
        restarted.empty_namespaces = {NETNS}
        await until(lambda: not restarted.gossip.entries)


async def test_a_task_without_a_process_stays_hidden_when_its_namespace_disappears(restarted):
    restarted.empty_namespaces = {NETNS}
    async with gossiping(restarted):
        restarted.empty_namespaces = set()
        await asyncio.sleep(10)
        assert not restarted.gossip.entries


async def test_the_engines_word_outweighs_an_invisible_process(restarted):
    restarted.empty_namespaces = {NETNS}
    async with gossiping(restarted) as networks:
        networks.backends.confirm(CONTAINER)
        assert is_backend(restarted)


@pytest.mark.parametrize("verdict", ["shut down", "ended", "unknown"])
async def test_an_unwanted_task_is_no_backend_even_after_the_next_restart(restarted, verdict):
    state = TaskState.ORPHANED if verdict == "ended" else TaskState.RUNNING
    assign(restarted, state, TaskState.SHUTDOWN)
    if verdict == "unknown":
        restarted.session.known.clear()
    async with gossiping(restarted):
        assert not is_backend(restarted)
        assert bool(restarted.gossip.entries) is (verdict == "shut down")
    without_manager = restarted.restarted()
    without_manager.session.known = {}
    async with gossiping(without_manager):
        assert not is_backend(without_manager)


async def test_a_task_that_is_newer_than_the_managers_backup_keeps_serving(restarted):
    restarted.session.has_all_tasks = True
    restarted.session.unconfirmed_services = frozenset({"s1"})
    async with gossiping(restarted):
        assert is_backend(restarted)


def remote_task(name, kind="create"):
    record = EndpointRecord(name=name, service_id="s1", service_name="web", endpoint_ip="10.0.1.9")
    return replace(name_change("k", name, "10.0.1.9", kind=kind), value=record.encode())


async def test_without_a_manager_a_task_gives_way_to_its_replacement_once(restarted):
    async with gossiping(restarted) as networks:
        networks.local.entry_changed(remote_task("web.2.t2"))
        await asyncio.sleep(10)
        assert is_backend(restarted)
        networks.local.entry_changed(remote_task("web.1.t2"))
        await until(lambda: not is_backend(restarted))
        networks.local.entry_changed(remote_task("web.1.t2", "delete"))
        await until(lambda: is_backend(restarted))
        networks.local.entry_changed(remote_task("web.1.t2"))
        await asyncio.sleep(10)
        assert is_backend(restarted)


@pytest.mark.parametrize("is_withdrawn", [False, True])
async def test_a_returning_nodes_backends_remain_a_fallback_at_first(world, is_withdrawn):
    async with world.start() as networks:
        await networks.connector.attach(request())
        rows = networks.local.by_id[network().id].endpoints.rows
        backend = remote_task("web.1.t1")
        networks.local.entry_changed(peer_change("k", "10.0.1.9/24"))
        networks.local.entry_changed(backend)
        world.gossip.states["other"] = MemberState.DEAD
        networks.local.entry_changed(replace(backend, kind=ChangeKind.DELETE))
        world.gossip.states["other"] = MemberState.ALIVE
        networks.local.entry_changed(replace(backend, has_returned=True))
        assert rows["k"].is_fallback
        if is_withdrawn:
            networks.local.entry_changed(replace(backend, kind=ChangeKind.DELETE))
            await asyncio.sleep(10)
            assert "k" not in rows
        else:
            await until(lambda: not rows["k"].is_fallback)


def lose_backend(world, networks):
    """Let a node announce a backend and then fail. Return its announcement."""
    backend = remote_task("web.1.t1")
    networks.local.entry_changed(peer_change("k", "10.0.1.9/24"))
    networks.local.entry_changed(backend)
    world.gossip.states["other"] = MemberState.DEAD
    networks.local.entry_changed(replace(backend, kind=ChangeKind.DELETE))
    return backend


async def test_an_absent_nodes_backend_remains_a_fallback_across_a_restart(world):
    async with world.start() as networks:
        await networks.connector.attach(request())
        backend = lose_backend(world, networks)
        await asyncio.sleep(0)
    async with world.restarted().start() as networks:
        rows = networks.local.by_id[network().id].endpoints.rows
        assert rows["k"].is_fallback
        networks.local.entry_changed(backend)  # This agent's gossip has never seen it fail.
        assert rows["k"].is_fallback
        await until(lambda: not rows["k"].is_fallback)
        await asyncio.sleep(0)
    async with world.restarted().start() as networks:
        assert not networks.local.by_id[network().id].endpoints.rows["k"].is_fallback


@pytest.mark.parametrize(
    ("is_repeated", "owners", "is_fallback"),
    [(False, {"other"}, True), (True, {"other"}, False), (False, {"third"}, False)],
)
async def test_a_saved_backend_that_its_live_node_does_not_repeat_is_a_fallback(
    world, is_repeated, owners, is_fallback
):
    backend = remote_task("web.1.t1")
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.entry_changed(backend)
        await asyncio.sleep(0)
    async with world.restarted().start() as networks:
        if is_repeated:
            networks.local.entry_changed(backend)
        networks.local.exchange.demote_unconfirmed(network().id, owners)
        assert networks.local.by_id[network().id].endpoints.rows["k"].is_fallback is is_fallback


async def test_a_task_without_a_process_is_no_backend_while_the_kernel_is_adopted(restarted):
    restarted.empty_namespaces = {NETNS}
    reconcile = restarted.dataplane.reconcile
    names = []

    async def look_first(wanted, **options):
        names.append(restarted.dns.names.lookup([network().id], "tasks.web", "A"))
        return await reconcile(wanted, **options)

    restarted.dataplane.reconcile = look_first
    async with gossiping(restarted):
        assert names == [None]


async def test_a_node_that_stops_again_right_after_its_return_stays_a_fallback(world):
    async with world.start() as networks:
        await networks.connector.attach(request())
        rows = networks.local.by_id[network().id].endpoints.rows
        backend = lose_backend(world, networks)
        world.gossip.states["other"] = MemberState.SUSPECT
        networks.local.entry_changed(replace(backend, has_returned=True))
        await asyncio.sleep(10)
        assert rows["k"].is_fallback
        world.gossip.states["other"] = MemberState.ALIVE
        await until(lambda: not rows["k"].is_fallback)


async def test_a_router_whose_removal_fails_does_not_keep_its_backends(world):
    async with world.start() as networks:
        endpoint_id = await serving(networks)
        remove = world.dataplane.remove_network

        async def refuse_once(_):
            world.dataplane.remove_network = remove
            raise HostError("busy")

        world.dataplane.remove_network = refuse_once
        await networks.detacher.detach(endpoint_id)
        await until(lambda: not world.dataplane.networks and not networks.error)
