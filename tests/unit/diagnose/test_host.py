"""What can be said about a host without a daemon."""

from __future__ import annotations

import pytest

from swarm.linux.distribution import how_to_install
from swarmctl.diagnose.check import note, passed
from swarmctl.diagnose.local import host
from swarmctl.diagnose.local.host import check_programs


@pytest.mark.parametrize(("optional", "statuses"), [(True, ["ok", "warning"]), (False, ["failed"])])
def test_a_missing_kernel_feature(optional: bool, statuses: list[str]) -> None:
    works = {"name": "veth", "needed_for": "containers", "error": "", "optional": False}
    lacks = {
        "name": "ESP",
        "needed_for": "encryption",
        "error": "modprobe esp4",
        "optional": optional,
    }
    checks = list(host.judge_features("5.10", [works, lacks]))
    assert [each.status for each in checks] == statuses
    assert checks[-1].text == "Linux 5.10 lacks ESP, which is needed for encryption"
    assert checks[-1].fix == "modprobe esp4"


def test_a_missing_program_is_a_warning_that_names_the_command_and_the_package(tmp_path):
    for name in ("conmon", "crun", "ip"):
        (tmp_path / name).touch(0o755)
    (check,) = check_programs(str(tmp_path))
    text = "'swarm process run' does not work without tini-static"
    assert check == note("programs", text, how_to_install("tini-static")).verbatim()
    (tmp_path / "tini-static").touch(0o755)
    text = "conmon, crun, tini-static, ip are installed"
    assert check_programs(str(tmp_path)) == [passed("programs", text)]
