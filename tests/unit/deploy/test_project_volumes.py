"""Which volumes and homes ``swarm compose down -v`` removes."""

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.contract import STACK_LABEL
from swarm.reports.volumes import ProjectVolume, RemainingVolume
from swarmctl.deploy.model import Project
from swarmctl.deploy.project_volumes import VolumeChoice

ID = "x" * 25
UNUSED = "no service of the Compose file uses it"
UNSELECTED = "it is for service backup, which is not selected"


def service(name, *sources, owner="shop", kind="VOLUME"):
    spec = ServiceSpec(annotations={"name": name})
    for source in sources:
        mount = spec.task.container.mounts.add(type=f"MOUNT_TYPE_{kind}", source=source)
        if owner:
            mount.volume_options.labels[STACK_LABEL] = owner
    return spec


def file(mounts=({"type": "volume", "source": "data"},), **volume):
    backup = [{"type": "volume", "source": source} for source in ("data", "dumps")]
    config = {
        "name": "shop",
        "services": {"db": {"volumes": list(mounts)}, "backup": {"volumes": backup}},
        "volumes": {key: {"name": key} for key in ("dumps", "unused")},
    }
    config["volumes"]["data"] = {"name": "data", **volume}
    return Project(config, "/shop")


def choice(removed=(), others=(), file=None, *, is_whole=True):
    return VolumeChoice(
        project="shop", removed=removed, others=others, file=file, keys=["db"], is_whole=is_whole
    )


def own(name="data", **fields):
    return ProjectVolume(name=name, **{"project": "shop"} | fields)


@pytest.mark.parametrize(
    ("known", "volume", "verdict"),
    [
        (choice(), own(), ""),
        (choice(), own(project=""), None),
        (choice(), own(project="shop_old"), None),
        (choice(), own(is_shared=True), "it is shared storage"),
        (choice([service("shop_db", "data")]), own(project=""), "the project has not created it"),
        (choice([service("shop_db", "data")]), own(project="blog"), "it belongs to project blog"),
        (choice([service("shop_db", "data", owner="")]), own(), "it is external"),
        (choice(others=[service("backup", "data")]), own(), "service backup uses it"),
        (choice(file=file(external=True)), own(), "it is external"),
        (choice(file=file()), own(project=""), ""),
        (choice(file=file()), own("old"), UNUSED),
        (choice([service("shop_db", "old")], file=file()), own("old"), UNUSED),
        (choice(file=file()), own("unused"), UNUSED),
        (choice(file=file()), own("shop_gone_0123abcd_1"), UNUSED),
        (choice(file=file()), own("dumps"), UNSELECTED),
        (choice(file=file()), own("shop_backup_0123abcd_1"), UNSELECTED),
        (choice([service("shop_db", "data")], file=file(), is_whole=False), own(), UNSELECTED),
        (choice(file=file()), own("shop_db_0123abcd_1"), ""),
        (choice(file=file()), own(f"shop_db_0123abcd_{ID}"), ""),
        (choice(file=file(name="d{{.Task.Slot}}")), own("d2"), ""),
        (choice(file=file(name="d{{.Task.Slot}}", external=True)), own("d2"), "it is external"),
        (choice([service("shop_db", "d{{.Task.Slot}}")], is_whole=False), own("d2"), ""),
        (choice([service("shop_db", "d{{.Task.Slot}}")]), own("documents", project=""), None),
        (choice([service("shop_web")], file=file(), is_whole=False), own(), None),
    ],
)
def test_only_the_projects_own_local_volumes_are_removed(known, volume, verdict):
    assert (known.why_kept(volume) if known.concerns(volume) else None) == verdict


@pytest.mark.parametrize(
    ("known", "found", "forgotten"),
    [
        (choice([service("shop_db", "data")], is_whole=False), [], {"shop_db"}),
        (choice([service("shop_db", "/srv", kind="BIND")], is_whole=False), [], set()),
        (choice([service("shop_db", "data", owner="")]), [own()], set()),
        (choice(), [], {"shop_db", "shop_old_db"}),
        (choice(), [own(project="shop_old")], {"shop_db"}),
        (choice(file=file()), [], {"shop_db"}),
        (choice(file=file([{"type": "bind"}])), [], set()),
    ],
)
def test_a_home_stays_while_it_has_data(known, found, forgotten):
    assert known.homeless(["shop_db", "shop_old_db", "blog_db"], found) == forgotten


def test_the_volumes_of_a_silent_node_include_those_with_placeholders():
    services = [
        service("shop_db", "shop_db_0123abcd_{{.Task.Slot}}", "b"),
        service("x", "z{{.Node.ID}}", owner=""),
    ]
    assert choice(services).own_names == ["b", "shop_db_0123abcd_*"]
    names = choice(services, file=file(name="c{{.Node.ID}}")).own_names
    assert names == ["c*", "shop_db_0123abcd_*"]


@pytest.mark.parametrize(
    ("holder", "is_awaited"),
    [("shop_db", True), ("renamed", True), ("shop_web", False), ("blog_db", False), ("", False)],
)
def test_only_the_tasks_of_removed_services_are_awaited(holder, is_awaited):
    known = choice([service("renamed")], [service("shop_web")])
    assert known.is_held_briefly(RemainingVolume(reason="in use", service=holder)) == is_awaited


@pytest.mark.parametrize(
    ("container", "is_awaited"),
    [(f"shop_db.1.{ID}", True), (f"shop_agent.{ID}.{ID}", True), ("shop_backup", False)],
)
def test_a_task_is_recognised_by_the_words_of_a_node(container, is_awaited):
    """Compatibility with 0.13: its nodes send no more."""
    volume = RemainingVolume(reason=f"container {container} uses it")
    assert choice().is_held_briefly(volume) == is_awaited


def test_a_silent_node_matters_unless_the_project_is_known_to_have_no_volumes():
    assert choice().may_have_volumes
    assert choice(file=file(external=True)).may_have_volumes
    assert choice([service("shop_db", "d{{.Task.Slot}}")]).may_have_volumes
    assert not choice([service("shop_db", "data", owner="")]).may_have_volumes
