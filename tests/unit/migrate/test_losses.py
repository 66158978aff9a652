"""A migration ends no protection unless the user accepts its loss."""

import shlex

import pytest

from swarm.docker.network_choice import NetworkChoice
from swarm.reports.migration import Code, Loss
from swarmctl.cli.admin.migrate import migrate
from swarmctl.migrate.check import _concluded
from swarmctl.migrate.findings import Subject
from swarmctl.migrate.plan import migrate_command


def conclude(loss, accepted):
    finding = Subject("node", "m", "m1").warning(Code.FIREWALL, "it ends", "keep it", loss)
    return _concluded({"Findings": [finding]}, accepted)


@pytest.mark.parametrize("loss", Loss)
def test_a_loss_stops_the_migration_until_it_is_accepted(loss):
    others = set(Loss) - {loss}
    report = _concluded(conclude(loss, others), others)  # as for a worker's status
    assert not report["Ready"]
    assert report["Findings"][0]["Problem"].count(f"--accept-loss {loss}") == 1

    command = migrate_command(NetworkChoice(), [loss], drain=False)
    accepted = migrate.make_context("migrate", shlex.split(command)[2:]).params["losses"]
    report = conclude(loss, accepted)
    assert report["Ready"]
    assert report["Findings"][0]["Problem"] == "it ends"


def test_other_warnings_stop_nothing():
    assert conclude(None, ())["Ready"]
