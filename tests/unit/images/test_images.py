"""References to swarm images, their placement, and the limits and progress of transfers."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from agent.tasks import fetch_progress
from manager.cluster.images import why_unusable
from manager.images import transfers
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import ExhaustedError, InvalidArgumentError, NotFoundError, WireError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.images import config, reference
from swarm.images.reference import IMAGES_LABEL, Reference
from swarm.model import EngineDescription, NodeDescription
from swarm.release import version
from swarmctl.cli.services.images import resolve

WEB = Reference("shop/web", "amd64", "db" * 32)
CURRENT = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED, IMAGES_LABEL: "amd64"}


def test_only_a_complete_reference_is_accepted():
    assert reference.parse(str(WEB)) == WEB
    for text in (WEB.local_tag, str(WEB)[:-1], f"{WEB}\n", str(WEB).replace("shop", "..")):
        with pytest.raises(InvalidArgumentError):
            reference.parse(text)


def test_names_are_limited():
    reference.check_name("a" * reference.MAX_NAME)
    with pytest.raises(InvalidArgumentError):
        reference.check_name("a" * (reference.MAX_NAME + 1))


@pytest.mark.parametrize(
    "image", ["shop/web", "localhost/shop/web:1", "host:5000/shop/web@sha256:0", WEB.local_tag]
)
def test_the_default_name_is_the_repository(image):
    assert reference.repository_of(image) == "shop/web"


@pytest.mark.parametrize(
    "data", [b"", b"[]", b'{"os": "linux", "architecture": "arm", "rootfs": {"diff_ids": [".."]}}']
)
def test_a_malformed_config_is_refused(data):
    with pytest.raises(WireError):
        config.parse_untrusted(data)


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        (CURRENT, ""),
        ({**CURRENT, IMAGES_LABEL: "arm64"}, "cannot run an image for amd64"),
        ({}, "runs a Docker engine"),
    ],
)
def test_a_node_needs_the_feature_and_the_architecture(labels, reason):
    description = NodeDescription(engine=EngineDescription(labels=labels))
    assert why_unusable(description, WEB).partition(",")[0] == reason
    assert why_unusable(description, None) == ""


def test_rm_needs_an_unambiguous_image():
    images = [WEB, WEB._replace(digest="0" * 64)]
    assert resolve("dbdb", images) == resolve(str(WEB), images) == WEB
    with pytest.raises(InvalidArgumentError, match="matches 2 images"):
        resolve("shop/web", images)
    with pytest.raises(NotFoundError):
        resolve("db", images)


@pytest.mark.parametrize(
    "receivers", [["w1"] * transfers.MAX_NODE_TRANSFERS, range(transfers.MAX_TRANSFERS)]
)
def test_only_active_transfers_count_towards_the_limits(receivers):
    now = 0
    limiter = transfers.TransferLimiter(lambda: now)
    with ExitStack() as stack:
        active = [stack.enter_context(limiter.admit(node)) for node in receivers]
        now += transfers.IDLE_SECONDS * 10**9
        for note_activity in active:
            note_activity()
        with pytest.raises(ExhaustedError):
            stack.enter_context(limiter.admit("w1"))
        now += transfers.IDLE_SECONDS * 10**9
        stack.enter_context(limiter.admit("w1"))


def test_a_download_is_reported_at_growing_intervals(monkeypatch):
    now = 0
    monkeypatch.setattr(fetch_progress, "time", SimpleNamespace(monotonic=lambda: now, time_ns=int))
    messages = []
    session = SimpleNamespace(report=lambda _, status: messages.append(status.message))
    reporter = fetch_progress.FetchProgress(session, "task")
    for now in range(10):
        reporter.update(now * 10**6, 9 * 10**6)
    assert messages == [f"fetching the image: {done}MB of 9MB" for done in (1, 3, 7, 9)]
