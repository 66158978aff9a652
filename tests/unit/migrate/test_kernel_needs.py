"""Which missing kernel features stop a migration."""

import pytest

from swarmctl.migrate.kernel import judge_features


@pytest.mark.parametrize(
    ("purpose", "optional", "options", "used_here", "expected"),
    [
        ("all networks", False, {}, [], ["error"]),
        ("published ports", False, {}, [], ["error"]),
        ("published ports without a routing rule for each node", True, {}, ["n"], []),
        ("large networks", True, {}, [], ["warning"]),
        ("encrypted networks", True, None, ["n"], []),
        ("encrypted networks", True, {"encrypted": ""}, ["n"], ["error"]),
        ("encrypted networks", True, {"encrypted": ""}, [], ["warning"]),
        ("multicast", False, {}, ["n"], []),
        ("multicast", False, {"overswarm.multicast": "off"}, ["n"], []),
        ("multicast", True, {"overswarm.multicast": "swarm"}, ["n"], ["error"]),
    ],
)
def test_severity_depends_on_what_the_swarm_uses(purpose, optional, options, used_here, expected):
    missing = {"name": "x", "needed_for": purpose, "optional": optional, "error": "load it"}
    working = missing | {"error": ""}
    networks = [{"Id": "n", "Name": "blue", "Options": options}]
    findings = judge_features([missing, working], networks, used_here)
    assert [finding.severity for finding in findings] == expected
