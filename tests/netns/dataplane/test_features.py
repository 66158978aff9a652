"""Trying the kernel's features."""

from __future__ import annotations

from unittest import mock

import pytest

from agent.dataplane.kernel import features
from swarm.errors import HostError
from swarm.linux.libnftables import owner

pytestmark = pytest.mark.netns


def test_only_a_missing_feature_is_reported_with_its_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """IPsec may really be missing here; ``tests/kernel`` has it."""
    monkeypatch.setattr(features, "_ZONES", "add rule inet missing chain drop")
    failed = {
        each.name: each for each in features.try_features() if each.error and not each.optional
    }
    assert failed.keys() - {"IPsec"} == {"conntrack zones"}
    assert "CONFIG_NF_CONNTRACK_ZONES" in failed["conntrack zones"].error


@pytest.mark.parametrize("name", ["can_log_packets", "has_timeout_policies", "can_copy_packets"])
def test_a_failure_of_the_nftables_helper_is_not_taken_for_a_missing_feature(name: str) -> None:
    probe = getattr(features, name).__wrapped__
    with (
        mock.patch.object(owner.sys, "executable", "/nonexistent"),
        mock.patch.object(owner, "_pool", owner._Pool()),
        pytest.raises(HostError, match="cannot start the process that runs libnftables"),
    ):
        probe()


def test_rules_that_the_kernel_rejects_mean_a_missing_feature(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(features, "_EGRESS", "add rule inet missing chain drop")
    monkeypatch.setattr(features.privileges, "can_rewrite_headers", lambda: True)
    assert not features.has_egress_hook.__wrapped__()
