"""Underlays that need a distribution's kernel; see ``support.configured``."""

from __future__ import annotations

import pytest
from support.configured.configurations import BOND, VLAN_ON_BOND
from support.configured.hosts import check_configurations
from support.configured.workers import LabWorker
from support.lab.labs import clean_lab

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]


def test_a_bond_and_a_vlan_as_the_underlay():
    with clean_lab("under") as lab:
        check_configurations(lab, LabWorker(lab), (BOND, VLAN_ON_BOND))
