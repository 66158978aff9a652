"""Trying the kernel's features."""

from __future__ import annotations

import pytest

from agent.dataplane.kernel import features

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
