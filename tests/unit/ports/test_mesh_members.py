"""The mesh's incremental view of the ingress network, compared with one derived from scratch."""

from ipaddress import ip_address, ip_network

from hypothesis import given
from hypothesis import strategies as st
from support.samples.networks import VTEP, network

from agent.dataplane.names import vxlan_mac
from agent.endpoints import EndpointTable
from agent.gossip.records import EndpointRecord, PeerRecord, RestrictedPorts
from agent.networks.network import overlay_network
from agent.ports import mesh_members, mesh_rules
from agent.ports.claims import MeshService, MeshTask, Port, ServicePort
from agent.ports.mesh_members import NODES, MeshMembers
from swarm.model import PortConfig

NETWORK = overlay_network(network())
(VNI,) = NETWORK.vnis
PORTS = [PortConfig(target_port=80, published_port=number) for number in (8080, 8081)]
RESTRICTED = RestrictedPorts(prefixes=(ip_network("192.0.2.0/24"),), ports=(PORTS[0],))


class Follower:
    """Accumulates the changes, as the routing mesh does."""

    def __init__(self):
        self.table = EndpointTable(NETWORK, VTEP)
        self.members = MeshMembers(self.table)
        self.table.watch(lambda key, _: self.members.task_changed(key))
        self.table.watch_members(self.members.addresses_changed)
        self.described = {}
        self.is_required = False
        self.claims, self.backends, self.elements = {}, {}, {}

    def update(self):
        changes = list(self.members.changes(self.described, needs_description=self.is_required))
        for change in changes:
            self.claims |= change.claims
            self.backends |= change.backends
            self.elements |= change.elements
        return changes

    def peer(self, key, number, host, is_node):
        vtep = ip_address(f"192.0.2.{host}")
        mac = vxlan_mac(vtep, VNI) if is_node else f"02:42:0a:00:01:{number:02x}"
        address = f"10.0.1.{number}/24"
        record = PeerRecord(endpoint_ip=address, endpoint_mac=mac, tunnel_endpoint_ip=str(vtep))
        self.table.put_peer(key, record)

    def task(self, key, number, service="a", ports=PORTS, flags=()):
        record = EndpointRecord(
            name=key,
            service_id=service,
            endpoint_ip=f"10.0.1.{number}",
            ingress_ports=tuple(ports),
            restricted_ports=(RESTRICTED,) if "restricted" in flags else (),
            service_disabled="draining" in flags,
        )
        self.table.put(key, record, local="local" in flags)

    def remove_peer(self, key):
        self.table.put_peer(key, None)

    def remove_task(self, key, local):
        self.table.remove(key, local=local)

    def describe(self, service, numbers, is_required):
        self.is_required = is_required
        self.described[service] = {
            Port("tcp", number): ServicePort(
                service_id=service, protocol="tcp", number=number, in_mesh=True
            )
            for number in numbers
        }

    def expected_tasks(self):
        remote = self.table.remote
        nodes = {peer.vtep for peer in remote if peer.mac == vxlan_mac(peer.vtep, VNI)}
        assert {node.vtep for node in self.members.nodes} == nodes
        tasks = {}
        for key, endpoint in self.table.rows.items():
            peer = remote.get(endpoint.ip)
            if endpoint.local:
                tasks[key] = MeshTask(endpoint)
            else:
                tasks[key] = MeshTask(endpoint, bool(peer), bool(peer) and peer.vtep not in nodes)
        return tasks

    def check(self):
        self.update()
        tasks = self.expected_tasks()
        elements = [mesh_rules.engine_elements(tasks.values())]
        backends = {}
        for name in "ab":
            own = {key: task for key, task in tasks.items() if task.service_id == name}
            service = MeshService(
                name, own.values(), self.described.get(name, {}), self.is_required
            )
            assert self.claims.get(name, {}) == service.claims()
            backends |= {key: service.backends_of(task) for key, task in own.items()}
            elements.append(mesh_rules.task_elements(service))
        assert {key: each for key, each in self.backends.items() if each.service_id} == backends
        parts = [part for name, part in self.elements.items() if name != NODES]
        assert mesh_rules.merged(parts) == mesh_rules.merged(elements)


keys = st.sampled_from("klmn")
numbers = st.integers(10, 13)
services = st.sampled_from("ab")
flags = st.sets(st.sampled_from(["local", "draining", "restricted"]))
events = st.one_of(
    st.tuples(st.just("peer"), keys, numbers, st.integers(20, 21), st.booleans()),
    st.tuples(st.just("task"), keys, numbers, services, st.sets(st.sampled_from(PORTS)), flags),
    st.tuples(st.just("remove_peer"), keys),
    st.tuples(st.just("remove_task"), keys, st.booleans()),
    st.tuples(st.just("describe"), services, st.sets(st.integers(8080, 8082)), st.booleans()),
    st.just(("check",)),
)


@given(st.lists(events, min_size=10, max_size=60))
def test_the_changes_add_up_to_the_present_state(history):
    follower = Follower()
    for name, *arguments in history:
        getattr(follower, name)(*arguments)
    follower.check()


def test_a_burst_is_taken_in_steps_and_a_later_change_affects_only_its_task():
    follower = Follower()
    for index in range(2 * mesh_members.BATCH + 1):
        follower.task(f"task{index}", 10 + index % 200)
    assert [len(change.backends) for change in follower.update()] == [mesh_members.BATCH] * 2 + [1]
    follower.task("task0", 10, flags={"draining"})
    (change,) = follower.update()
    assert (list(change.backends), change.elements) == (["task0"], {})
