"""The options that edit rules, and how a trace names a rule."""

from ipaddress import ip_address, ip_network

import click
import pytest

from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from agent.policy.directory import Description, ServicePolicy
from agent.policy.explain import explain_network, explain_outbound
from agent.policy.network import NetworkTable
from swarm.settings.policy import ALLOW, OUTBOUND, Identity, Mode, parse_allow, parse_outbound
from swarmctl.cli.services.policy_flags import edit_rules
from swarmctl.diagnose.paths.policy import judge_outbound, judge_policy


def edited(labels, **flags):
    spec = {"Labels": labels}
    edit_rules(spec, {f"--{key.replace('_', '-')}": v for key, v in flags.items()}, "-add")
    return spec["Labels"]


def test_rules_are_added_and_removed_by_their_meaning():
    labels = {ALLOW: "80/tcp from a,b\n81 from c"}
    changed = edited(labels, allow_rm=["80 from a, b"], allow_add=["81 from c; 82 from d"])
    assert changed == {ALLOW: "81 from c; 82 from d"}
    with pytest.raises(click.BadParameter, match="it has: 81 from c; 82 from d"):
        edited(changed, allow_rm=["81 from d"])


def test_removing_the_last_outbound_rule_does_not_lift_the_limit():
    assert edited({OUTBOUND: "443 to any"}, outbound_rm=["443 to any"]) == {OUTBOUND: "none"}


def verdict(source, target, port, mode=Mode.ENFORCE):
    db = ServicePolicy(
        identity=Identity(service="db"), allow=parse_allow("1 from x; 5432 from api")
    )
    description = Description(
        mode=mode,
        services={"1": ServicePolicy(identity=Identity(service="api")), "2": db},
        targets={ip_network("10.8.0.0/24"): parse_allow("22 from api")},
    )
    owners = Owner(service_id="1"), Owner(service_id="2"), Owner(container="tool")
    table = NetworkTable(0)
    table.update(
        description, {ip_address(n): NetworkMember(owner=o) for n, o in enumerate(owners, 1)}
    )
    facts = explain_network(table, ip_address(source), ip_address(target), port)
    return judge_policy(facts, "net", port)


def test_a_trace_names_the_rule_or_the_command_that_adds_it():
    for port in (0, 5432):
        assert verdict(1, 2, port).text == "allowed by this rule of db: 5432 from api"
    assert verdict(1, "10.8.0.5", 22).text == "allowed by this rule of 10.8.0.0/24: 22 from api"
    refused = verdict(3, 2, 5432)
    assert refused.status == "failed"
    assert refused.fix == "swarm service update --allow-add '5432 from container:tool' db"
    audited = verdict(2, 3, 80, Mode.AUDIT)
    assert audited.status == "warning"
    assert audited.fix == "swarm network update --allow 'tool=80 from db' net"


def test_a_trace_names_the_outbound_rule():
    def check(port):
        rules, address = parse_outbound("443 to any"), "192.0.2.1"
        facts = explain_outbound(Identity(service="api"), rules, ip_address(address), port)
        return judge_outbound(facts, address, port)

    assert check(443).text == "allowed by this outbound rule of api: 443 to any"
    assert check(80).fix == "swarm service update --outbound-add '80 to 192.0.2.1' api"


def test_a_task_that_is_traced_to_itself_gets_a_warning_if_no_rule_admits_its_service():
    assert verdict(2, 2, 5432).status == "warning"
    assert verdict(3, 3, 5432).status == "ok"  # a standalone container
