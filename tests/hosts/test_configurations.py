"""Hosts with Debian's firewalls, VPN and network managers; see ``support.configured``."""

from __future__ import annotations

import pytest
from support.configured import configurations as has
from support.configured.hosts import check_configurations
from support.configured.workers import DebianWorker, unpack
from support.lab.labs import clean_lab

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.xdist_group("package"),
]

IN_CI = {
    "firewalld": (has.STRICT_REVERSE_PATH, has.BRIDGE, has.FIREWALLD),
}
BEFORE_A_RELEASE = {
    "ufw": (has.NETWORKD, has.RESOLVED, has.UFW, has.UFW_DOCKER),
    "stateful": (has.TWO_UPLINKS, has.STATEFUL_IPTABLES, has.FAIL2BAN),
    "nftables": (has.NFTABLES, has.WG_QUICK),
    "legacy": (has.NETWORK_MANAGER, has.SAVED_LEGACY_IPTABLES),
}


@pytest.fixture(scope="module")
def image(host_image, package, tmp_path_factory):
    layer = tmp_path_factory.mktemp("layer")
    unpack(package, layer)
    return f"{layer}:{host_image}"


@pytest.mark.parametrize(
    "host", [*IN_CI, *(pytest.param(name, marks=pytest.mark.release) for name in BEFORE_A_RELEASE)]
)
def test_open_paths_work_and_closed_ones_stay_closed(host, image, tmp_path):
    with clean_lab("conf") as lab:
        worker = DebianWorker(lab, image, tmp_path / "disk")
        try:
            check_configurations(lab, worker, (IN_CI | BEFORE_A_RELEASE)[host])
        finally:
            worker.host.destroy()
