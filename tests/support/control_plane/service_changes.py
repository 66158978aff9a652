"""Courses in which services are scaled, nodes are removed, and health checks fail."""

from functools import partial
from unittest.mock import patch

from manager.cluster.nodes import remove_node
from manager.cluster.services import update_service
from support.control_plane import daemon_faults as faults
from support.control_plane import rules
from support.managers.scheduling.services import scaled
from swarm.model import NodeAvailability


def scaling_amid_troubled_daemons(world):
    for _ in range(world.rng.randint(1, 3)):
        world.after(world.rng.uniform(2, 8), _scale, world, "web", world.rng.randint(0, 7))
    faults.troubled_daemons(world)


def scaling_down_without_daemon(world):
    _lose_one_of_two(world, faults.take_daemon_away, _scale_down)


def scaling_down_without_networks(world):
    _lose_one_of_two(world, faults.restart_on_broken_kernel, _scale_down)


def last_resort_exits(world):
    fault = world.rng.choice((faults.take_daemon_away, faults.restart_on_broken_kernel))
    _lose_one_of_two(world, fault, lambda _, pair: pair[0].end(1))


def _scale_down(world, _):
    _scale(world, "pair", 1)


def _lose_one_of_two(world, fault, end_one):
    """A faulty node runs both replicas, and neither can move. Clients must use the one left."""
    host, client = faults.busy_worker(world), world.hosts["n1"]
    others = [name for name in world.hosts if name != host.name]
    for name in others:
        world.set_availability(name, NodeAvailability.PAUSE)
    world.create(client, "pair", replicas=2, networks=[rules.NETWORK])
    world.require_within(10, lambda: world.tasks("pair") and world.rules.tasks_settled())
    world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    pair = _containers(host, "pair")
    fault(world, host)
    world.run(world.rng.uniform(20, 70))
    end_one(world, pair)
    world.require_within(rules.LEASE, lambda: _containers(host, "pair") != pair, rules.ENDLESS_WAIT)

    def uses_the_live_one():
        return all(world.rules.is_avoided(each.task, client) != each.is_alive for each in pair)

    world.require_within(rules.UNLISTING, uses_the_live_one, rules.DEAD_BACKEND)
    world.run(rules.QUIET)
    assert uses_the_live_one(), rules.DEAD_BACKEND
    assert len(_containers(host, "pair")) == 1, rules.HEALTHY_STOPPED
    faults.repair_kernel(world, host)
    for name in others:
        world.set_availability(name, NodeAvailability.ACTIVE)


def node_without_daemon_is_removed(world):
    """Its keeper stops its tasks, and the other nodes take over."""
    host = faults.busy_worker(world)
    faults.take_daemon_away(world, host)
    world.run(world.rng.uniform(0, 50))
    world.checker.counts["nodes removed"] += 1
    world.rules.removed.add(host.name)
    world.transact(lambda tx: remove_node(tx, host.name, {}, force=True))
    world.require_within(rules.REPLACEMENT, lambda: not host.agent.serving(), rules.ENDLESS_WAIT)
    world.agents.remove(world.hosts.pop(host.name).agent)


def task_becomes_unhealthy(world):
    """It must be replaced, even if its daemon restarts or its networks are stalled."""
    host = faults.busy_worker(world)
    container = _containers(host, "web")[0]
    world.checker.counts["fault unhealthy task"] += 1
    world.after(world.rng.uniform(0, 8), container.fail_health_check)
    world.rng.choice((_restart, _hang_kernel, faults.restart_on_broken_kernel))(world, host)
    world.run(8)

    def is_replaced():
        replicas = sum(len(_containers(each, "web")) for each in world.hosts.values())
        return not container.is_alive and replicas == len(world.hosts)

    world.require_within(rules.EXIT + rules.REPLACEMENT, is_replaced, rules.UNHEALTHY, step=0.5)
    faults.repair_kernel(world, host)


def task_becomes_unhealthy_without_manager(world):
    """A daemon that starts without a manager withdraws the task, but does not stop it."""
    host, first = faults.busy_worker(world), world.hosts["n1"]
    container = _containers(host, "web")[0]
    world.rules.reachable.remove(host.name)
    host.agent.shut_down()
    world.run(1)
    host.filtered.add(first)
    world.after(world.rng.uniform(0, 8), container.fail_health_check)
    _restart(world, host)
    world.run(8)
    for client in host, first:
        is_avoided = partial(world.rules.is_avoided, container.task, client)
        world.require_within(rules.UNLISTING, is_avoided, rules.UNHEALTHY)
    assert container.is_alive, "a task is stopped without its assignment"
    host.filtered.clear()
    world.require_within(rules.NODES, lambda: not container.is_alive, rules.UNHEALTHY)


@patch("agent.networks.takeover.CONTAINERS_PER_STEP", 1)  # A few containers stand for many.
def task_becomes_unhealthy_while_daemon_is_away(world):
    """The returning daemon must not announce it, even if new requests keep it busy."""
    host, client = faults.busy_worker(world), world.hosts["n1"]
    world.create(client, "churn", networks=[rules.NETWORK], constraints=[f"node.id=={host.name}"])
    world.require_within(10, lambda: world.tasks("churn") and world.rules.tasks_settled())
    world.require_within(rules.ENDPOINTS, world.rules.endpoints_settled, rules.UNREACHABLE)
    container, (neighbour,) = _containers(host, "web")[0], _containers(host, "churn")
    world.checker.counts["fault unhealthy task"] += 1
    faults.take_daemon_away(world, host)
    container.fail_health_check()
    is_avoided = partial(world.rules.is_avoided, container.task, client)
    world.require_within(rules.DETECTION, is_avoided, rules.UNHEALTHY)
    host.agent.start()
    world.rules.restarted.add(neighbour.task.id)
    is_busy = world.rng.random() < 0.8
    for _ in range(12):
        world.run(1.2)
        if is_busy and neighbour.is_alive:
            host.engine.thread.spawn(host.engine.restart(neighbour))
    assert not world.rules.returns, f"{rules.RETURNS}: {world.rules.returns}"
    world.require_within(rules.NODES, lambda: not container.is_alive, rules.UNHEALTHY)


def _restart(world, host):
    faults.take_daemon_away(world, host)
    world.run(world.rng.uniform(0, 4))
    host.agent.start()


def _hang_kernel(_, host):
    host.kernel.calls.hang()


def _containers(host, service):
    alive = (container for container in host.engine.containers.values() if container.is_alive)
    return [container for container in alive if container.task.service_annotations.name == service]


def _scale(world, name, replicas):
    def build(tx):
        service = tx.services.find(name)
        update_service(tx, service, scaled(service.spec, replicas))

    world.journal.info("SCALE", service=name, replicas=replicas)
    world.checker.counts["services scaled"] += 1
    world.rules.scaled.add(name)
    leader = world.leader()
    leader.main.spawn(leader.product.store.transact(build))


COURSES = {
    scaling_amid_troubled_daemons: 5,
    scaling_down_without_daemon: 1,
    scaling_down_without_networks: 1,
    last_resort_exits: 1,
    node_without_daemon_is_removed: 1,
    task_becomes_unhealthy: 2,
    task_becomes_unhealthy_without_manager: 1,
    task_becomes_unhealthy_while_daemon_is_away: 2,
}
"""These courses need only one manager. The numbers are their weights."""
