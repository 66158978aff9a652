"""Advice names the package that the host's distribution has."""

from __future__ import annotations

import pytest

from swarm.linux.distribution import how_to_install

DEBIAN = {"ID": "debian"}
JAMMY = {"ID": "ubuntu", "ID_LIKE": "debian", "UBUNTU_CODENAME": "jammy"}
NOBLE = JAMMY | {"UBUNTU_CODENAME": "noble"}
ROCKY = {"ID": "rocky", "ID_LIKE": "rhel centos fedora"}


@pytest.mark.parametrize(
    ("release", "needs", "advice"),
    [
        (DEBIAN, "tini-static ip", "apt-get install tini iproute2"),
        (JAMMY, "crun", "apt-get install crun"),
        (NOBLE, "libbpf.so.1", "apt-get install libbpf1"),
        (
            JAMMY,
            "libbpf.so.1",
            "install Overswarm from its .deb, because Ubuntu 22.04 has no libbpf.so.1",
        ),
        (ROCKY, "ip libnftables.so.1", "dnf install iproute nftables"),
        (ROCKY, "tini-static", "enable the EPEL repository, then dnf install tini-static"),
        ({"ID": "fedora"}, "tini-static", "dnf install tini-static"),
        ({"ID": "arch"}, "conmon crun", "install conmon and crun with this host's package manager"),
        ({}, "crun", "install crun with this host's package manager"),
    ],
)
def test_advice(release, needs, advice):
    assert how_to_install(*needs.split(), release=release) == advice
