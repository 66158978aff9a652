"""The size of the conntrack table, and the warning when it fills up."""

from __future__ import annotations

import pytest

from agent.dataplane.kernel import conntrack_usage, features, preflight
from agent.dataplane.kernel.conntrack_usage import Usage


@pytest.mark.parametrize(("has_policies", "udp_timeout"), [(True, 30), (False, 125)])
@pytest.mark.parametrize(
    ("limit", "buckets"), [(8192, 262144), (1 << 23, 1 << 20), (1 << 30, preflight.MAX_BUCKETS)]
)
def test_the_hash_table_grows_with_the_limit(
    tmp_path, monkeypatch, *, limit, buckets, has_policies, udp_timeout
):
    monkeypatch.setattr(preflight, "ROOT", tmp_path)
    monkeypatch.setattr(features, "has_timeout_policies", lambda: has_policies)
    directory = tmp_path / "net/netfilter"
    directory.mkdir(parents=True)
    before = {"max": limit, "buckets": 8192, "udp_timeout": 30}
    for name, value in before.items():
        (directory / f"nf_conntrack_{name}").write_text(str(value))
    assert not list(preflight.check_limits(tmp_path, raise_them=True))
    after = [int((directory / f"nf_conntrack_{name}").read_text()) for name in before]
    assert after == [max(limit, 262144), buckets, udp_timeout]


def test_only_nearly_full_tables_are_reported():
    tables = {"": Usage(80, 100), "a": Usage(79, 100), "b": Usage(100, 100), "c": Usage(5, 0)}
    host, network = conntrack_usage.problems(tables)
    assert "of the host" in host.text
    assert "of network b" in network.text
    assert "nf_conntrack_buckets=200 net.netfilter.nf_conntrack_max=200" in host.remedy
