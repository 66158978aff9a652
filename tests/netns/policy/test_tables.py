"""Another program changes a rule in each nftables table of the agent.

All periodic checks are an hour away.
"""

import re
from collections import Counter

import pytest
from support.namespaces import balancers, policing
from support.namespaces.overlay import network_of
from support.namespaces.policy_routers import routers_in, task
from support.waiting import eventually

from agent.dataplane.names import outbound_name

ON_HOST = {
    *(f"inet overswarm{each}" for each in ("", "-tunnel", "-forward", "-ports", "-mesh")),
    *("inet overswarm-outbound", "ip overswarm-esp", "netdev overswarm-esp"),
    "inet overswarm-timeouts",
}
IN_ROUTER = {
    *(f"{family} overswarm" for family in ("netdev", "ip6", "inet")),
    *(f"{family} overswarm-multicast" for family in ("ip", "ip6")),
    *(f"inet overswarm-{each}" for each in ("services", "mesh", "policy", "timeouts")),
    "netdev overswarm-mesh",
}
IN_CONTAINER = {"inet overswarm-replies", "ip overswarm_dns"}
EDITS = (
    "replace rule {table} {chain} handle {handle} accept",
    "delete rule {table} {chain} handle {handle}",
    "insert rule {table} {chain} accept",
)
FIRST_RULE = re.compile(r"chain (\S+) \{.*\n(?:.* policy accept;\n)?\t\t.* # handle (\d+)")


def restores(node, netns, table, edit):
    def rules():
        text = node.call(policing.nft, netns, f"list table {table}")
        chains = re.findall(r"(?s)\tchain .*?\n\t}", text)
        return sorted(re.sub(r" # handle \d+| packets \d+ bytes \d+", "", each) for each in chains)

    # Just after a table is written, the kernel may list one element of a set in place of another.
    before, _ = eventually(lambda: (rules(), rules()), lambda pair: pair[0] == pair[1])
    chain, handle = FIRST_RULE.search(
        node.call(policing.nft, netns, f"list table {table}")
    ).groups()
    node.call(policing.nft, netns, edit.format(table=table, chain=chain, handle=handle))
    eventually(rules, before, seconds=20)


@pytest.mark.long
def test_an_edited_a_removed_and_an_added_rule_are_undone_in_every_table(tmp_path):
    with routers_in(tmp_path) as routers:
        node, net = routers.one, routers.net
        node.call(policing.assume_esp)
        node.plane.put_network(network_of(2, "10.2.0.0/24", encrypted=True))
        node.call(balancers.mesh_start, node.settings.run_dir, node.vtep)
        node.call(balancers.mesh_enter, net, "10.0.9.3/16")
        box = routers.box(node, task("web"), out=True, mesh=("udp",))
        node.call(policing.dns_start, box.process.netns)
        routers.virtual("10.0.9.200", box)
        limited = {outbound_name(box.endpoint_id): (task("api"), "80 to 192.0.2.2")}
        node.call(policing.policy_update, limited=limited)
        routers.describe("enforce", {"web": {}})
        assert node.plane.check().drift == node.call(balancers.drift) == 0

        places = {node.netns: ON_HOST, node.router(net): IN_ROUTER, box.process.netns: IN_CONTAINER}
        for netns, tables in places.items():
            assert (
                set(re.findall(r"table (\S+ \S+)", node.call(policing.nft, netns, "list tables")))
                == tables
            )
            for table in sorted(tables):
                for edit in EDITS:
                    restores(node, netns, table, edit)

        least = Counter(len(EDITS) * (5 * ["balancer"] + 2 * ["policy"] + ["dns"]))
        repairs = eventually(
            lambda: Counter(node.call(balancers.table_repairs)), lambda it: it >= least
        )
        assert node.plane.check().drift == 0
        assert node.call(balancers.table_repairs) == repairs
