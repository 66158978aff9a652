"""New content for a config is a rolling update of the services that use it."""

from support.managers.scheduling.queries import deploy, running, status, tasks

from manager.cluster.runtime_spec import files_of
from manager.cluster.services import remove_service, roll_back_service


def contents(world):
    configs = world.store.view.configs
    return [[configs.require(it.id).spec.data for it in files_of(t.spec)] for t in running(world)]


def stored(world):
    return sorted(config.spec.data for config in world.store.view.configs)


def test_old_content_stays_while_a_task_or_a_rollback_needs_it(world):
    world.put_config("a", b"1")
    deploy(world, world.spec("web", replicas=2, update_delay=20))
    world.put_config("a", b"2")
    world.run(10)
    assert contents(world) == [[b"1"], [b"2"]]
    world.run(60)
    world.put_config("a", b"3")
    world.run(60)
    assert (contents(world), stored(world)) == ([[b"3"]] * 2, [b"2", b"3"])
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(60)
    rolled_back = running(world)
    world.put_config("a", b"2")
    world.run(60)
    assert (running(world), contents(world)) == (rolled_back, [[b"2"]] * 2)
    world.write(lambda tx: remove_service(tx, "web"))
    world.run(5)
    assert stored(world) == [b"2"]


def test_a_rollback_undoes_all_steps_of_a_deployment(world):
    world.put_config("a", b"a1")
    world.put_config("b", b"b1")
    deploy(world, world.spec("web"))
    world.put_config("a", b"a2")
    world.put_config("b", b"b2")
    deploy(world, world.spec("web", behaviour="rejected", action="rollback"))
    world.run(60)
    assert (status(world), contents(world)) == ("rollback_completed", [[b"a1", b"b1"]])


def test_a_job_does_not_run_again(world):
    world.put_config("a", b"1")
    deploy(world, world.spec("web", "job"))
    world.run(10)
    world.put_config("a", b"2")
    world.run(10)
    assert len(tasks(world)) == 1
    world.update("web", lambda spec: spec)
    world.run(2)
    assert contents(world) == [[b"2"]]
