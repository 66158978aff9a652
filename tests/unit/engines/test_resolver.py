"""Which servers Docker's resolver forwards to, and from which network namespace."""

import pytest

from agent.dns.bypass import Bypass
from agent.engines.resolver import direct_servers

OLD, NEW = (1, 41), (1, 48)


@pytest.mark.parametrize(
    ("configured", "inherited", "api", "from_host"),
    [
        ("192.0.2.1", "192.0.2.2", NEW, {"192.0.2.1": False}),
        ("", "192.0.2.2 fd00::1", NEW, {"192.0.2.2": True, "fd00::1": True}),
        ("", "127.0.0.53 192.0.2.2", OLD, {"127.0.0.53": True, "192.0.2.2": False}),
        ("::2 ::3 ::4 ::5", "", NEW, {"::2": False, "::3": False, "::4": False}),
        ("192.0.2.1 127.0.0.11", "", NEW, {}),
        ("", "192.0.2.2 fd00::1", OLD, {}),
        ("", "fe80::1%eth0", NEW, {}),
        ("", "", NEW, {}),
    ],
)
def test_direct_servers(configured, inherited, api, from_host):
    assert direct_servers(configured.split(), inherited.split(), api) == tuple(from_host.items())


def test_the_engine_keeps_its_domains_and_single_labels():
    names = ("db", "a.test", "www.a.test", "data.test")
    assert list(filter(Bypass((), (".a.test",)).applies_to, names)) == ["data.test"]
