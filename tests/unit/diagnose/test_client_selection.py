"""Which of a host's firewalls may admit a port that they have closed to a test packet."""

import pytest

from agent.diagnostics.client_selection import selects_paths

DROP = "tcp dport 80 drop"
DOCKER = """
iifname "docker0" accept
iifname != "docker_gwbridge" oifname "docker_gwbridge" ip daddr 172.18.0.3 tcp dport 80 accept
"""


@pytest.mark.parametrize(
    ("other", "rule", "may_admit"),
    [
        ("ct state established accept", DROP, False),
        ("", f'iifname "eth0" {DROP}', True),
        ("", f'iif != "lo" {DROP}', True),
        ('iifname "wg0" oifname "docker0" accept', DROP, True),
        ("ip daddr 198.51.100.1 accept", DROP, True),
        ("", f'oifname "docker0" ip daddr 172.18.0.3 {DROP}', True),
        ("meta mark 1 accept", DROP, True),
        ("", "the policy of chain input", True),
    ],
)
def test_only_an_unconditional_rule_closes_a_port_to_all(other, rule, may_admit):
    assert selects_paths(f"{DOCKER}{other}\n{rule}", rule) is may_admit
