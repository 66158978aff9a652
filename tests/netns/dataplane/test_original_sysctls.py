"""Uninstalling restores the timeouts that the agent has raised, with the packages' own script."""

import subprocess
from pathlib import Path

from agent.dataplane.kernel import features, preflight
from agent.dataplane.plan.timeouts import TCP_SYSCTLS, UDP_SYSCTLS
from agent.linux import sysctl
from swarm.linux.netns import in_new_netns

HOOKS = Path(__file__).parents[3] / "deploy/packaging/hooks.sh"
TIMEOUTS = dict((*TCP_SYSCTLS, *UDP_SYSCTLS))


def uninstall(run_dir):
    subprocess.run(["sh", "-ec", '. "$0"; restore_sysctls "$1"', HOOKS, run_dir], check=True)


def values():
    return {path: sysctl.read(path) for path in TIMEOUTS}


def test_timeouts_are_restored_unless_they_were_changed_since(tmp_path, monkeypatch):
    monkeypatch.setattr(preflight, "minimums", lambda: TIMEOUTS)  # the others are host-wide
    _, changed_later, already_high, _ = TIMEOUTS
    with in_new_netns():
        features.try_tables()  # loads connection tracking
        sysctl.write(already_high, "7000")
        before = values()
        uninstall(tmp_path)  # of a daemon that was never in a swarm
        for _ in range(2):  # a restarted agent finds its own values
            assert not list(preflight.check_limits(tmp_path, raise_them=True))
        assert [path for path in before if before[path] == values()[path]] == [already_high]
        sysctl.write(changed_later, "3000")
        uninstall(tmp_path)
        assert values() == before | {changed_later: "3000"}
