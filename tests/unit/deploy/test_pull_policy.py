"""When a deployment asks the registry."""

from datetime import UTC, datetime

import pytest

from swarmctl.deploy import pull_policy

NOW = datetime(2026, 1, 10, 12, tzinfo=UTC)
TWO_DAYS_OLD = {"Metadata": {"LastTagTime": "2026-01-08T11:59:59.123456789Z"}}


@pytest.mark.parametrize(
    ("policy", "is_due"),
    [
        ("always", True),
        ("missing", False),
        ("refresh", False),
        ("daily", True),
        ("weekly", False),
        ("every_1d24h", True),
        ("every_1d24h1m", False),
    ],
)
def test_a_period_begins_with_the_last_pull(policy, is_due):
    assert pull_policy.is_due({"pull_policy": policy}, TWO_DAYS_OLD, NOW) is is_due


@pytest.mark.parametrize("local", [None, {"Metadata": {"LastTagTime": "0001-01-01T00:00:00Z"}}])
def test_without_a_known_pull_a_period_is_over(local):
    assert pull_policy.is_due({"pull_policy": "weekly"}, local, NOW)


@pytest.mark.parametrize("has_source", [True, False])
def test_a_service_is_built_unless_its_policy_or_a_missing_source_says_otherwise(has_source):
    def is_built(**service):
        return pull_policy.builds_first({"build": {}, **service}, has_source=has_source)

    assert is_built(image="app") is has_source
    for policy in ("always", "missing", "if_not_present", "daily", "never", "build"):
        assert is_built(image="app", pull_policy=policy) is (policy in {"never", "build"})
        assert is_built(pull_policy=policy)


def test_only_digests_of_the_same_repository_count():
    local = {"RepoDigests": ["redis@sha256:1", "host:5000/redis@sha256:2"]}
    assert pull_policy.pulled_digests("docker.io/library/redis:7", local) == ["sha256:1"]
    assert pull_policy.pulled_digests("host:5000/redis", local) == ["sha256:2"]
