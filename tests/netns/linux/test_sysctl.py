"""Sysctls of the calling thread's network namespace."""

from __future__ import annotations

import pytest

from agent.linux import sysctl
from swarm.errors import HostError
from swarm.linux.netns import in_netns

PATH = "net/ipv4/conf/lo/proxy_arp"


def test_sysctls_belong_to_a_namespace(netns: str) -> None:
    with in_netns(netns), sysctl.IpSysctls() as sysctls:
        assert sysctls.read(PATH) == "0"
        sysctls.write(PATH, "1")
        assert sysctls.read(PATH) == sysctl.read(PATH) == "1"
        assert sysctls.read("net/ipv4/conf/none/proxy_arp") is None
        with pytest.raises(HostError):
            sysctls.write("net/ipv4/conf/none/proxy_arp", "1")
    assert sysctl.read(PATH) == "0"
