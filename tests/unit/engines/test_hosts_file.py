"""A container's own address in its /etc/hosts."""

import pytest

from agent.engines.hosts_file import MAX_BYTES, remove_address, unmap_address

OTHERS = "::1\tlocalhost\n10.0.1.3\tadded\n::ffff:10.0.1.30\tweb\n"
OWN = "::ffff:10.0.1.3\tweb\n"


@pytest.fixture
def hosts(tmp_path):
    (tmp_path / "c1").mkdir()
    return tmp_path / "c1" / "hosts"


@pytest.mark.parametrize("known_id", ["c1", "unknown"])
def test_only_the_own_line_changes(tmp_path, hosts, known_id):
    hosts.write_text(f"{OTHERS}{OWN}fd00::3\tweb\n")
    with hosts.open() as mounted:
        unmap_address(tmp_path, known_id, "10.0.1.3")
        assert mounted.read() == f"{OTHERS}10.0.1.3\tweb\nfd00::3\tweb\n"
    remove_address(tmp_path, "c1", "10.0.1.3")
    assert hosts.read_text() == f"{OTHERS}fd00::3\tweb\n"


def test_a_missing_or_huge_file_is_left_alone(tmp_path, hosts):
    unmap_address(tmp_path, "c1", "10.0.1.3")
    assert not hosts.exists()
    hosts.write_text(content := OTHERS + OWN + "#" * MAX_BYTES)
    unmap_address(tmp_path, "c1", "10.0.1.3")
    assert hosts.read_text() == content
