"""The playbooks name their version themselves, because packages ship them without the source."""

from pathlib import Path

from swarm.release import VERSION

DEFAULTS = Path(__file__).parents[3] / "deploy/ansible/roles/overswarm/defaults/main.yml"


def test_the_playbooks_install_this_release():
    assert f'overswarm_version: "{VERSION}"' in DEFAULTS.read_text().splitlines()
