"""Which deployments are releases, and what a rollback makes of an earlier one."""

import dataclasses

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Config, Secret
from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.errors import PreconditionError
from swarm.reports.facts import InventoryFacts, VolumeFacts
from swarm.reports.rollout import RolloutKind, RolloutPhase, SlotPhase, SlotReport
from swarmctl.deploy.files import obsolete_files, used_files
from swarmctl.deploy.model import FileName
from swarmctl.deploy.pins import pinned_node, remove_first_pin
from swarmctl.deploy.plan import describe, plan
from swarmctl.deploy.releases import content_of, is_release, unproven_services
from swarmctl.deploy.rollback import choose_release, restore
from swarmctl.deploy.specs import labels_of
from swarmctl.deploy.translate import complete, translate

pytestmark = pytest.mark.long

GOOD, FAILED = pb.RELEASE_OUTCOME_SUCCEEDED, pb.RELEASE_OUTCOME_FAILED
FILES = """
services:
  web: {{image: "web:{image}", secrets: [key], configs: [page]}}
secrets: {{key: {{file: key}}}}
configs: {{page: {{content: "{image}"}}}}
"""


class History:
    """Deploys Compose files to a cluster that is described by hand, and rolls them back."""

    def __init__(self, resolve, cluster, deployed):
        self.cluster = cluster
        self.releases = []
        self._resolve = resolve
        self._deployed = deployed
        self._contents = {}

    def translate(self, text):
        project = self._resolve(text)
        stack = translate(project, self.cluster, prune=True)
        complete(project, stack, self.cluster)
        assert not stack.report.errors
        return stack

    def deploy(self, text, outcome=GOOD, node="m1"):
        stack = self.translate(text)
        number = len(self.releases) + 1
        self._contents[number] = content_of(stack, self.cluster, pb.ReleaseContent())
        used = {file for service in stack.services.values() for file in used_files(service.spec)}
        names = {kind: [it.name for it in used if it.kind == kind] for kind in ("secret", "config")}
        self.releases.append(
            pb.Release(
                number=number, outcome=outcome, secrets=names["secret"], configs=names["config"]
            )
        )
        files = dict(self.cluster.files)
        for file, spec in stack.files.items():
            stored = Secret(spec=spec) if file.kind == "secret" else Config(spec=spec)
            files[FileName(file.kind, spec.annotations.name)] = stored
        before, after = self.cluster, self._deployed(stack, node)
        for name in after.services.keys() & before.services.keys():
            after.services[name].previous_spec.CopyFrom(before.services[name].spec)
        self.cluster = dataclasses.replace(after, files=files)
        if outcome == FAILED:
            self.report(phase=RolloutPhase.PAUSED, kind=RolloutKind.UPDATE)
        return stack

    def is_release(self, text):
        recorded = self._contents.get(len(self.releases), pb.ReleaseContent())
        return is_release(self.translate(text), self.cluster, self.releases, recorded)

    def change(self, **fields):
        self.cluster = dataclasses.replace(self.cluster, **fields)

    def report(self, **fields):
        reports = self.cluster.rollouts.items()
        self.change(rollouts={name: dataclasses.replace(it, **fields) for name, it in reports})

    def restore(self, number=1):
        target = self.releases[number - 1]
        return restore("shop", target, self._contents[number], self.releases, self.cluster)

    def plan(self, number=1):
        stack = self.restore(number)
        assert not stack.report.errors
        lines = describe(stack, self.cluster, plan(stack, self.cluster))
        return " ".join(" ".join([*stack.report.warnings, *lines]).split())


@pytest.fixture
def history(resolve, cluster, deployed):
    return History(resolve, cluster, deployed)


@pytest.fixture
def with_files(history, directory):
    """Return a function that deploys an image with a secret's content, and returns both files."""

    def deploy(image, key, outcome=GOOD):
        (directory / "key").write_text(key)
        return used_files(
            history.deploy(FILES.format(image=image), outcome).services["shop_web"].spec
        )

    return deploy


def test_only_a_change_of_a_spec_is_a_release(history):
    text = "services: {web: {image: web}, worker: {image: worker}}"
    assert history.is_release(text)
    history.deploy(text)
    assert not history.is_release(text)
    assert history.is_release(text.replace("image: web", "image: other"))
    assert history.is_release("services: {web: {image: web}}")
    history.releases[-1].outcome = FAILED
    assert history.is_release(text)


@pytest.mark.parametrize(
    "recorded",
    [
        None,
        "services: {web: {image: old}}",
        "services: {web: {image: web}, worker: {image: worker}}",
    ],
)
def test_specs_that_the_records_have_missed_become_a_release(history, recorded):
    if recorded:
        history.deploy(recorded)
    text = "services: {web: {image: web}}"
    history.deploy(text)
    history.releases.pop()
    assert history.is_release(text)


def test_the_end_of_a_first_pin_is_not_a_release(history):
    text = "services: {db: {image: db, volumes: ['db:/d']}}\nvolumes: {db: {}}"
    history.change(volumes={"shop_db": {}})
    assert history.deploy(text).services["shop_db"].first_node == "m1"
    remove_first_pin(history.cluster.services["shop_db"].spec)
    history.change(homes={"shop_db": {"m1"}})
    assert not history.is_release(text)


@pytest.mark.parametrize(
    ("phase", "kind", "outcome", "has_worked"),
    [
        (RolloutPhase.COMPLETE, RolloutKind.UPDATE, FAILED, True),
        (RolloutPhase.PAUSED, RolloutKind.UPDATE, GOOD, False),
        (RolloutPhase.UPDATING, RolloutKind.UPDATE, GOOD, False),
        (RolloutPhase.PAUSED, RolloutKind.REBALANCE, GOOD, True),
        (RolloutPhase.UPDATING, RolloutKind.ROLLBACK, FAILED, True),
        (RolloutPhase.CONVERGING, RolloutKind.UPDATE, GOOD, True),  # It has lost a node since.
        (RolloutPhase.CONVERGING, RolloutKind.NONE, FAILED, False),
    ],
)
def test_which_specs_have_worked(history, phase, kind, outcome, has_worked):
    history.deploy("services: {web: {image: web}}", outcome)
    history.report(phase=phase, kind=kind)
    assert (not unproven_services(history.cluster, history.releases)) is has_worked


def test_a_rollback_skips_jobs_and_keeps_the_order_through_them(history):
    text = """
    services:
      db: {{image: "db:{0}"}}
      migrate: {{image: "web:{0}", depends_on: [db]}}
      web:
        image: "web:{0}"
        depends_on: {{migrate: {{condition: service_completed_successfully}}}}
      report:
        image: "web:{0}"
        deploy: {{mode: replicated-job, labels: {{overswarm.schedule: "@daily"}}}}
    """
    history.deploy(text.format(1))
    history.deploy(text.format(2))
    stack = history.restore()
    assert list(stack.services["shop_web"].dependencies) == ["shop_db"]
    assert stack.services.keys() == {"shop_db", "shop_web", "shop_report"}
    assert "skip job shop_migrate is not run, so it keeps its present spec" in history.plan()
    assert "no migration is undone" in history.plan()
    history.deploy("services: {web: {image: web}}")
    assert "skip job shop_migrate is not restored" in history.plan()


@pytest.mark.parametrize(
    ("phase", "slot", "keeps_trying"),
    [
        (RolloutPhase.COMPLETE, SlotPhase.COMPLETED, False),
        (RolloutPhase.FAILED, SlotPhase.GIVEN_UP, False),
        (RolloutPhase.CONVERGING, SlotPhase.RETRYING, True),
    ],
)
def test_the_plan_says_what_remains_of_a_later_job(history, phase, slot, keeps_trying):
    text = "services: {migrate: {image: 'web:%d', deploy: {mode: replicated-job}}}"
    history.deploy(text % 1)
    history.deploy(text % 2, FAILED)
    history.report(phase=phase, slots=(SlotReport(number=1, phase=slot),))
    assert "its work is not undone" in history.plan()
    assert ("'swarm service rm shop_migrate' stops it" in history.plan()) is keeps_trying


def test_a_service_that_had_run_to_its_end_counts_as_a_job(history):
    history.deploy("services: {seed: {image: 'seed:1'}}")
    history.report(wanted=1, slots=(SlotReport(number=1, phase=SlotPhase.COMPLETED),))
    assert history.restore().skipped_jobs.keys() == {"shop_seed"}
    history.deploy("services: {seed: {image: 'seed:2'}}")
    history.report(wanted=1, slots=(SlotReport(number=1, phase=SlotPhase.COMPLETED),))
    assert not history.restore().skipped_jobs  # The new version may have exited by mistake.
    history.releases[0].finished_services.append("shop_seed")
    assert history.restore().skipped_jobs.keys() == {"shop_seed"}


def test_a_renamed_service_gives_its_port_and_its_data_back_first(history):
    text = "services: {%s: {image: web, ports: ['80:80'], volumes: ['db:/d']}}\nvolumes: {db: {}}"
    history.deploy(text % "old")
    history.deploy(text % "new")
    history.change(volumes={"shop_db": {}})
    assert "remove service shop_new before shop_old" in history.plan()
    assert "data stays as it is" in history.plan()


@pytest.mark.parametrize("outcome", [GOOD, FAILED])
def test_configs_return_but_secrets_do_not(history, with_files, outcome):
    _, old_config = with_files(1, "old")
    new_secret, _ = with_files(2, "new", outcome)
    assert used_files(history.restore().services["shop_web"].spec) == [new_secret, old_config]
    assert "keeps the current contents of the secret key" in history.plan()


def test_the_plan_names_a_kept_secret_although_nothing_else_changes(history, with_files):
    with_files(1, "old")
    with_files(1, "new")
    assert "keep service shop_web keeps the current contents of the secret key" in history.plan()


def test_a_secret_that_alone_has_broken_a_release_is_undone(history, with_files):
    files = with_files(1, "old")
    with_files(1, "mistyped", FAILED)
    assert used_files(history.restore().services["shop_web"].spec) == files
    assert "the new ones have never worked" in history.plan()


def test_a_secret_that_was_only_rotated_stays(history, with_files):
    with_files(1, "old")
    files = with_files(1, "new")
    assert used_files(history.restore().services["shop_web"].spec) == files


def test_a_pruned_service_keeps_its_configs_and_its_latest_secret(history, with_files):
    old_secret, old_config = with_files(1, "old")
    new_secret, _ = with_files(2, "new")
    stack = history.deploy("services: {other: {image: other}}")
    assert obsolete_files(stack, history.cluster, history.releases) == [old_secret]
    assert used_files(history.restore().services["shop_web"].spec) == [new_secret, old_config]
    history.change(files={})
    assert "its config shop_page-" in history.restore().report.errors[1]


def test_an_inactive_service_is_not_pruned_and_belongs_to_the_release(history, resolve):
    history.deploy("services: {web: {image: web}, backup: {image: backup}}")
    project = dataclasses.replace(resolve("services: {web: {image: web}}"), inactive=["backup"])
    stack = translate(project, history.cluster, prune=True)
    lines = describe(stack, history.cluster, plan(stack, history.cluster))
    assert " ".join(lines[-1].split()) == "keep service shop_backup its profile is not active"
    content = content_of(stack, history.cluster, pb.ReleaseContent())
    assert [entry.spec.annotations.name for entry in content.services][-1] == "shop_backup"


DB = """
services:
  db:
    image: db
    volumes: [{volumes}]
    deploy: {{placement: {{constraints: [{constraint}]}}}}
volumes: {{data: {{}}}}
"""


def test_a_service_stays_with_data_that_has_moved(history):
    history.deploy(DB.format(volumes="data:/data", constraint="node.hostname==m1"))
    history.change(homes={}, tasks=[])
    history.deploy(DB.format(volumes="data:/data", constraint="node.hostname==m2"), node="m2")
    assert history.cluster.allowed_nodes(history.restore().services["shop_db"].spec) == {"m2"}
    assert "stays with its data on m2" in history.plan()


def test_a_service_keeps_its_home_although_the_release_had_no_volume(history):
    history.deploy(DB.format(volumes="", constraint=""))
    history.deploy(DB.format(volumes="data:/data", constraint=""))
    assert labels_of(history.restore().services["shop_db"].spec)["overswarm.sticky"] == "true"
    assert "no longer writes to shop_data" in history.plan()


def test_a_service_returns_to_a_volume_that_a_later_release_did_not_use(history):
    history.deploy(DB.format(volumes="data:/data", constraint=""))
    history.deploy(DB.format(volumes="", constraint=""))
    history.change(inventories={"m2": InventoryFacts(volumes=(VolumeFacts(name="shop_data"),))})
    assert history.cluster.allowed_nodes(history.restore().services["shop_db"].spec) == {"m2"}
    history.change(inventories={"m2": InventoryFacts()})
    assert "no node has its data in shop_data" in history.restore().report.errors[0]
    facts = InventoryFacts(volumes=(VolumeFacts(name="shop_data"),))
    history.change(inventories={"m1": facts}, unasked=frozenset({"m2"}))
    assert history.restore().report.errors == []
    history.change(homes={"shop_old": {"m2"}})
    assert "its data may be on m2" in history.restore().report.errors[0]


def test_a_service_does_not_return_to_a_volume_that_its_home_lacks(history):
    history.deploy(DB.format(volumes="data:/data", constraint=""))
    history.deploy(DB.format(volumes="data:/data", constraint="").replace("data:", "new:"))
    facts = InventoryFacts(volumes=(VolumeFacts(name="shop_data"),))
    history.change(inventories={"m2": facts})
    assert "runs on m1, which lacks its data in shop_data" in history.restore().report.errors[0]
    history.change(inventories={"m1": facts, "m2": facts})
    assert history.restore().report.errors == []


def test_a_pin_follows_the_node_that_has_replaced_a_lost_one(history):
    history.deploy(DB.format(volumes="./data:/data", constraint=""))
    history.change(node_id="m2", nodes={"m2": history.cluster.nodes["m2"]}, services={}, homes={})
    assert "which has left the swarm" in history.restore().report.errors[0]
    history.deploy(DB.format(volumes="./data:/data", constraint=""), node="m2")
    assert pinned_node(history.restore().services["shop_db"].spec) == "m2"


def test_a_release_that_is_not_kept_is_refused():
    with pytest.raises(PreconditionError, match="has no release 2: choose one that"):
        choose_release("shop", [pb.Release(number=1)], 2)
