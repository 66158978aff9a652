"""Whatever happens, the kernel ends up in the wanted state."""

from __future__ import annotations

import contextlib
import copy
import ipaddress
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from structlog.testing import capture_logs
from support.harness.examples import examples
from support.harness.work import counting_lines
from support.namespaces.peers import put_peer, remove_peer, set_peers

from agent.dataplane.model import DataplaneSettings, DataplaneStats, WantedState
from agent.dataplane.plan.objects import (
    TUNNEL,
    Alias,
    ContainerInterface,
    Delete,
    FdbEntry,
    Route,
    Sysctl,
    VethPort,
    VxlanDevice,
)
from agent.dataplane.plan.planner import plan
from agent.dataplane.plan.wanted import WantedNetwork
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.takeover import continue_takeover, reconcile
from swarm.errors import (
    ConflictError,
    HostError,
    InvalidArgumentError,
    PreconditionError,
    SwarmError,
)
from swarm.settings.network_options import parse_options
from swarm.settings.routes import HostRoute


def assert_in_wanted_state(reconciler: Reconciler, kernel: Any) -> None:
    """Check that each scope has exactly the wanted objects, and that a second plan is empty."""
    assert {network_id[:12] for network_id in reconciler.networks} == set(kernel.held)
    for network_id, network in reconciler.networks.items():
        held, wanted = kernel.held[network_id[:12]], network.objects()
        managed = {k: v for k, v in held.items() if k in wanted or not isinstance(v, Sysctl)}
        assert managed == wanted
        assert plan(wanted, held) == ()
    assert kernel.outbound == reconciler.outbound.objects()
    assert bool(kernel.scopes[TUNNEL]) == bool(reconciler.networks)
    wanted = reconciler.encryption._wanted()
    if kernel.ipsec != wanted:  # a deletion has failed, so there is more than necessary
        assert kernel.ipsec.keys() > wanted.keys()
        assert reconciler.encryption.check(0).failures == ()
        assert kernel.ipsec == wanted
    ports = [v for held in kernel.scopes.values() for v in held.values() if isinstance(v, VethPort)]
    assert len(ports) == sum(map(len, kernel.containers.values()))


def wanted_state(reconciler: Reconciler) -> WantedState:
    """Return what an agent that starts anew is told."""
    networks = list(reconciler.networks.values())
    return WantedState(
        networks=tuple(network.requested for network in networks),
        endpoints=tuple(each for network in networks for each in network.endpoints.values()),
        peers=tuple(each for network in networks for each in network.remote.values()),
        vips=tuple((network.requested.id, vip) for network in networks for vip in network.vips),
        routes=tuple(
            (each.requested.id, *route) for each in networks for route in each.routes.items()
        ),
    )


OPTIONS = {"overswarm.floating": "10.0.2.200", "overswarm.routes": "192.168.0.0/24 via vpn"}
"""Of network 2."""
ROUTED = [ipaddress.ip_network(each) for each in ("10.0.2.200", "192.168.0.0/24")]
NUMBERS = st.integers(2, 6)
NETS = st.integers(1, 2)
CHANGES = st.one_of(
    st.tuples(
        st.just("put_network"), NETS, st.booleans(), st.sampled_from([0, 1300, 9000]), st.booleans()
    ),
    st.tuples(st.just("set_keys"), st.sets(st.integers(1, 6), max_size=3), st.integers(0, 200)),
    st.tuples(st.just("remove_network"), NETS),
    st.tuples(st.just("attach"), NETS, NUMBERS, st.booleans()),
    st.tuples(st.just("detach"), NETS, NUMBERS),
    st.tuples(st.just("put_remote"), NETS, NUMBERS, st.integers(1, 3), st.integers(2, 4)),
    st.tuples(st.just("remove_remote"), NETS, NUMBERS),
    st.tuples(st.just("set_remote"), NETS, st.lists(st.tuples(NUMBERS, st.integers(1, 3)))),
    st.tuples(st.just("change_vips"), NETS, st.sets(NUMBERS), st.sets(NUMBERS)),
    st.tuples(st.just("set_routes"), st.dictionaries(st.sampled_from(ROUTED), NUMBERS)),
)
STEPS = CHANGES | st.one_of(
    st.tuples(st.just("check_encryption"), st.integers(0, 200)),
    st.tuples(st.just("fail_after"), st.integers(0, 30)),
    st.tuples(st.just("mtu"), st.sampled_from([None, 1400, 1500, 9000])),
    st.tuples(st.just("end_container"), NUMBERS),
)


def perform(make: Any, reconciler: Reconciler, kernel: Any, step: tuple[Any, ...]) -> None:
    net = f"network{step[1]}xxxxxxxx"
    match step:
        case ("put_network", number, extra, mtu, encrypted):
            options = parse_options(OPTIONS if number == 2 else {})
            reconciler.put_network(
                make.network(
                    number, v6=True, extra=extra, mtu=mtu, encrypted=encrypted, options=options
                )
            )
        case ("set_routes", holders):
            routes = {key: ipaddress.ip_address(f"10.0.2.{n}") for key, n in holders.items()}
            reconciler.set_routes("network2xxxxxxxx", routes)
        case ("set_keys", numbers, now):
            reconciler.encryption.set_keys([make.key(number) for number in numbers], now)
        case ("check_encryption", now):
            reconciler.encryption.check(now)
        case ("remove_network", _):
            reconciler.remove_network(net)
        case ("attach", number, endpoint, v6):
            reconciler.attach(make.endpoint(number, endpoint, v6=v6, out=endpoint % 2 == 0))
        case ("detach", number, endpoint):
            reconciler.detach(make.endpoint(number, endpoint).id)
        case ("put_remote", number, remote, vtep, mac):
            put_peer(reconciler, make.remote(number, remote, vtep=vtep, mac=mac))
        case ("remove_remote", number, remote):
            remove_peer(reconciler, net, make.remote(number, remote).ip)
        case ("set_remote", number, pairs):
            records = [make.remote(number, remote, vtep=vtep) for remote, vtep in pairs]
            set_peers(reconciler, net, records)
        case ("change_vips", number, *changes):
            add, remove = (
                [ipaddress.ip_address(f"10.0.{number}.{vip + 100}") for vip in vips]
                for vips in changes
            )
            reconciler.change_vips(net, add, remove)
        case ("fail_after", count):
            kernel.fail_after = count
        case ("mtu", mtu):
            kernel.mtu = mtu
        case ("end_container", number):
            if f"/box/{number}" in kernel.containers:
                kernel.end_container(f"/box/{number}")
            check(reconciler)


def check(reconciler: Reconciler) -> None:
    for network_id in reconciler.network_ids():
        reconciler.check_router(network_id)
        reconciler.check_containers(network_id, reconciler.endpoint_ids(network_id))
    reconciler.check_host()


@given(steps=st.lists(STEPS, max_size=30))
@hypothesis_settings(
    max_examples=examples(150),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_any_sequence_of_calls_leads_to_the_wanted_state(
    make: Any, settings: DataplaneSettings, steps: list[tuple[Any, ...]]
) -> None:
    """Even if any operation fails: then the call raises an error and changes nothing."""
    kernel = make.kernel()
    reconciler = Reconciler(settings, kernel)
    for step in steps:
        try:
            perform(make, reconciler, kernel, step)
        except SwarmError as error:
            if getattr(
                error, "__notes__", ()
            ):  # undoing it has failed too, so a check must repair it
                kernel.fail_after = None
                reconciler.encryption.check(0)
                check(reconciler)
        if kernel.fail_after is None or step[0] == "fail_after":
            assert_in_wanted_state(reconciler, kernel)
    kernel.fail_after = None
    mtu = reconciler.outbound.mtu
    if any(
        reconciler.underlay.network_mtu(each.requested, ()).used != each.mtu
        for each in reconciler.networks.values()
    ):
        return  # the underlay has changed since
    if kernel.mtu is None or (reconciler.outbound.endpoints and mtu != kernel.mtu):
        return
    # An agent that starts anew and is told the same has nothing to do.
    successor = Reconciler(settings, kernel)
    reconciler.encryption.check(1000)  # withdrawn keys have expired, and the underlay is known
    if reconciler.encryption._keyring is not None:
        successor.encryption.set_keys(reconciler.encryption._keyring.live, 0)
    report = reconcile(successor, wanted_state(reconciler))
    assert report.operations == 0
    assert report.failed == ()
    assert_in_wanted_state(successor, kernel)
    successor.destroy()
    assert not any(kernel.scopes.values())


class CrashError(BaseException):
    """Ends the process: nothing handles it."""


@contextlib.contextmanager
def crashing(kernel: Any, count: int):
    """End the block once the kernel has executed ``count`` operations."""
    left = [count]

    def one_by_one(scope: str, operations: Any) -> None:
        for operation in operations:
            if left[0] == 0:
                raise CrashError
            left[0] -= 1
            type(kernel).apply(kernel, scope, (operation,))

    kernel.apply = one_by_one
    with contextlib.suppress(SwarmError, CrashError):
        yield
    del kernel.apply


@example(encrypted=(False, True), lives=[([("put_network", 1, False, 0, True)], 8)])
@example(encrypted=(True, True), lives=[([("put_network", 2, True, 0, True)], 8)])
@given(
    encrypted=st.tuples(st.booleans(), st.booleans()),
    lives=st.lists(
        st.tuples(st.lists(CHANGES | st.none(), max_size=6), st.integers(0, 60)), max_size=4
    ),
)
@hypothesis_settings(
    max_examples=examples(25),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_changes_and_crashes_during_a_deferred_takeover_end_like_a_full_one(
    make, settings, encrypted, lives
):
    """None stands for a step of the background takeover."""

    def start(kernel, wanted, *, defer):
        agent = Reconciler(settings, kernel)
        agent.encryption.set_keys([make.key(1)], 0)
        assert reconcile(agent, wanted, defer=defer).failed == ()
        return agent

    kernel = make.kernel()
    agent = start(kernel, WantedState(), defer=False)
    for net in (1, 2):
        perform(make, agent, kernel, ("put_network", net, False, 0, encrypted[net - 1]))
        perform(make, agent, kernel, ("attach", net, net + 1, False))
        perform(make, agent, kernel, ("put_remote", net, 6, net + 1, 2))
    saved, applied = wanted_state(agent), kernel.applied
    assert len(start(kernel, saved, defer=True).inherited.routers) == 2
    assert kernel.applied == applied, "an unchecked network has lost some of the host's rules"
    for steps, operations in lives:
        with crashing(kernel, operations):
            agent = start(kernel, saved, defer=True)
            for step in steps:
                with contextlib.suppress(SwarmError):
                    perform(make, agent, kernel, step) if step else continue_takeover(agent)
                saved = wanted_state(agent)
    twin = make.kernel()
    twin.scopes = {scope: dict(held) for scope, held in kernel.scopes.items()}
    twin.containers = copy.deepcopy(kernel.containers)
    start(twin, saved, defer=False)
    agent = start(kernel, saved, defer=True)
    reports = [continue_takeover(agent) for _ in range(2)]
    assert not reports[-1].pending
    assert not any(report.failed for report in reports)
    assert_in_wanted_state(agent, kernel)
    assert kernel.scopes == twin.scopes


@given(steps=st.lists(CHANGES, max_size=12), last=CHANGES, operations=st.integers(0, 40))
@hypothesis_settings(
    max_examples=examples(200),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_a_crash_before_any_operation_is_repaired_by_the_next_agent(
    make: Any,
    settings: DataplaneSettings,
    steps: list[tuple[Any, ...]],
    last: tuple[Any, ...],
    operations: int,
) -> None:
    """Whether it is told the state before or after the interrupted call."""
    kernel, twin_kernel = make.kernel(), make.kernel()
    reconciler, twin = Reconciler(settings, kernel), Reconciler(settings, twin_kernel)
    for step in steps:
        with contextlib.suppress(SwarmError):
            perform(make, reconciler, kernel, step)
        with contextlib.suppress(SwarmError):
            perform(make, twin, twin_kernel, step)
    before = wanted_state(reconciler)
    with contextlib.suppress(SwarmError):
        perform(make, twin, twin_kernel, last)
    with crashing(kernel, operations):
        perform(make, reconciler, kernel, last)
    for wanted, keyring in (
        (before, reconciler.encryption._keyring),
        (wanted_state(twin), twin.encryption._keyring),
    ):
        successor = Reconciler(settings, kernel)
        if keyring is not None:
            successor.encryption.set_keys(keyring.live, 0)
        assert reconcile(successor, wanted).failed == ()
        assert_in_wanted_state(successor, kernel)
        assert reconcile(successor, wanted).operations == 0
        assert_in_wanted_state(successor, kernel)


@given(data=st.data())
@hypothesis_settings(
    max_examples=examples(80),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
def test_one_check_repairs_any_damage(
    make: Any, settings: DataplaneSettings, data: st.DataObject
) -> None:
    """Containers that are still running stay attached."""
    kernel = make.kernel()
    reconciler = Reconciler(settings, kernel)
    network = make.network(1, v6=True, extra=True)
    reconciler.put_network(network)
    for number in (2, 3, 4):
        reconciler.attach(make.endpoint(1, number, v6=True))
    set_peers(reconciler, network.id, [make.remote(1, n) for n in (20, 21)])
    held = kernel.held[network.id[:12]]
    victims = data.draw(st.lists(st.sampled_from(sorted(held, key=repr)), unique=True, min_size=1))
    for key in victims:
        if key in held:
            kernel._delete(held, held[key])
            held.pop(key, None)
    for port in [item for item in held.values() if isinstance(item, VethPort)]:
        if (Alias, port.ifname) not in held:
            held[port.key] = replace(port, endpoint_id="")
    first = reconciler.check_router(network.id)
    second = reconciler.check_containers(network.id, reconciler.endpoint_ids(network.id))
    assert first.drift + second.drift > 0
    assert first.failures == second.failures == ()
    assert first.gone == ()
    assert_in_wanted_state(reconciler, kernel)
    assert reconciler.check_router(network.id).drift == 0
    ids = reconciler.endpoint_ids(network.id)
    assert reconciler.check_containers(network.id, ids).drift == 0


def test_a_kernel_that_cannot_copy_packets_refuses_only_networks_that_ask_for_it(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    kernel.copies = False
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    reconciler.attach(make.endpoint(1, 2))
    assert "overswarm-multicast" not in str(kernel.held)
    with pytest.raises(HostError, match=r"n2 needs multicast.*CONFIG_NFT_DUP_IPV4"):
        reconciler.put_network(make.network(2, options=parse_options(OPTIONS)))


@pytest.mark.parametrize(
    ("target", "is_hidden"),
    [("10.0.0.0/16", True), ("10.0.1.128/25", True), ("fd00:1::/48", True), ("10.0.2.0/24", False)],
)
def test_a_subnet_that_hides_a_route_of_the_host_is_accepted_with_a_warning(
    make: Any, settings: DataplaneSettings, kernel: Any, target: str, is_hidden: bool
) -> None:
    kernel.host_routes = (HostRoute(ipaddress.ip_network(target), "eth0", direct=True),)
    reconciler = Reconciler(settings, kernel)
    reconciler.routes.read()
    with capture_logs() as logs:
        reconciler.put_network(make.network(1, v6=True))
    hidden = [entry["routes"] for entry in logs if entry["event"] == "network.hides_routes"]
    assert hidden == ([[target]] if is_hidden else [])
    successor = Reconciler(settings, kernel)
    assert reconcile(successor, wanted_state(reconciler)).failed == ()


def test_remote_endpoints_with_the_same_mac_share_a_forwarding_entry(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """Removing one must not cut off the other, as it does in Docker before 29."""
    reconciler = Reconciler(settings, kernel)
    network = make.network(1)
    reconciler.put_network(network)
    set_peers(reconciler, network.id, [make.remote(1, n, mac=9) for n in (20, 21)])
    entry = (FdbEntry, "vx-001002", "02:42:0a:00:01:09")
    assert entry in kernel.held[network.id[:12]]
    remove_peer(reconciler, network.id, make.remote(1, 20).ip)
    assert entry in kernel.held[network.id[:12]]
    remove_peer(reconciler, network.id, make.remote(1, 21).ip)
    assert entry not in kernel.held[network.id[:12]]


@pytest.mark.parametrize(
    "change",
    [
        {"prefixlen": 16},
        {"network_id": "other"},
        *({"ip": ipaddress.ip_address(f"10.0.{end}")} for end in ("9.9", "1.1", "1.0", "1.255")),
        *(
            {"vtep": ipaddress.ip_address(vtep)}
            for vtep in ("192.0.2.1", "2001:db8::1", "224.0.0.1", "0.0.0.0", "127.0.0.1")
        ),
    ],
)
def test_an_invalid_remote_endpoint_changes_nothing(
    make: Any, settings: DataplaneSettings, kernel: Any, change: dict[str, Any]
) -> None:
    """In a list it is skipped, so that the others take effect."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    applied = kernel.applied
    invalid = replace(make.remote(1, 20), **change)
    assert set_peers(reconciler, make.network(1).id, [invalid])
    assert kernel.applied == applied
    records = [make.remote(1, 21), invalid]
    failures = set_peers(reconciler, make.network(1).id, records)
    assert [failure.id for failure in failures] == [str(invalid.ip)]
    assert reconciler.stats(DataplaneStats()).peers == 1
    assert_in_wanted_state(reconciler, kernel)


def test_a_local_endpoint_takes_precedence_over_a_remote_one(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """With the same address; the remote one takes effect when the local one is detached."""
    reconciler = Reconciler(settings, kernel)
    network = make.network(1)
    reconciler.put_network(network)
    set_peers(reconciler, network.id, [make.remote(1, 2)])
    key = Route(target=ipaddress.ip_network("10.0.1.2/32"), kind="unicast").key
    reconciler.attach(make.endpoint(1, 2))
    assert kernel.held[network.id[:12]][key].ifname.startswith("ep")
    set_peers(reconciler, network.id, [make.remote(1, 2, vtep=3)])
    assert kernel.held[network.id[:12]][key].ifname.startswith("ep")
    reconciler.detach(make.endpoint(1, 2).id)
    assert kernel.held[network.id[:12]][key].ifname == "vx-001002"
    assert_in_wanted_state(reconciler, kernel)


def test_an_underlay_with_a_small_mtu(make: Any, settings: DataplaneSettings, kernel: Any) -> None:
    """IPv6 needs 1280 bytes, so a network with less is rejected."""
    kernel.mtu = 1300
    reconciler = Reconciler(settings, kernel)
    with pytest.raises(HostError, match="1300"):
        reconciler.put_network(make.network(1, v6=True))
    reconciler.put_network(make.network(1))
    assert reconciler.underlay.default_mtu() == 1250
    kernel.mtu = None  # the tunnel address is missing for a moment: nothing changes
    assert reconciler.check_router(make.network(1).id).drift == 0
    assert reconciler.underlay.default_mtu() == 1250


def test_networks_that_this_node_cannot_carry_are_rejected(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """The same VNI, or an id that begins like another one."""
    reconciler = Reconciler(settings, kernel)
    one = make.network(1)
    reconciler.put_network(one)
    with pytest.raises(ConflictError):
        reconciler.put_network(replace(make.network(2), subnets=one.subnets))
    with pytest.raises(ConflictError):
        reconciler.put_network(replace(make.network(2), id=one.id[:12] + "yyy"))
    assert set(kernel.held) == {one.id[:12]}


def test_a_network_in_use_cannot_be_removed(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """Nor can the subnet of an endpoint."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1, v6=True))
    reconciler.attach(make.endpoint(1, 2, v6=True))
    with pytest.raises(PreconditionError):
        reconciler.remove_network(make.network(1).id)
    with pytest.raises(InvalidArgumentError):
        reconciler.put_network(make.network(1))
    assert_in_wanted_state(reconciler, kernel)


def test_reconcile_reports_failures(make: Any, settings: DataplaneSettings, kernel: Any) -> None:
    """One invalid object does not prevent the others from reaching their wanted state."""
    kernel.unsupported = "no ESP"
    kernel.containers["/box/3"].add("eth1")
    encrypted = replace(make.network(2), encrypted=True)
    report = reconcile(
        Reconciler(settings, kernel),
        WantedState(
            networks=(make.network(1), encrypted),
            endpoints=(
                make.endpoint(1, 2),
                make.endpoint(1, 3),
                replace(make.endpoint(1, 4), mac=make.endpoint(1, 2).mac),
                make.endpoint(2, 5),
                make.endpoint(1, 99),
            ),
            peers=(make.remote(1, 20), replace(make.remote(1, 21), prefixlen=8)),
        ),
    )
    assert report.attached == (make.endpoint(1, 2).id,)
    assert report.gone == (make.endpoint(1, 99).id,)
    assert {(failure.kind, failure.id) for failure in report.failed} == {
        ("network", encrypted.id),
        ("endpoint", make.endpoint(1, 3).id),
        ("endpoint", make.endpoint(1, 4).id),
        ("endpoint", make.endpoint(2, 5).id),
        ("peer", "10.0.1.21"),
    }


def test_a_route_that_changes_its_interface_is_replaced(
    make: Any, settings: DataplaneSettings
) -> None:
    """It is not deleted first, so there is a route at every moment."""
    network = WantedNetwork(requested=make.network(1), mtu=1450, settings=settings)
    network.add_remote_endpoint(make.remote(1, 2))
    before = network.objects()
    network.add_endpoint(make.endpoint(1, 2))
    operations = [op for op in plan(network.objects(), before) if isinstance(op.object, Route)]
    assert len(operations) == 1
    assert not isinstance(operations[0], Delete)


def test_users_may_add_addresses_in_a_container(make: Any, settings: DataplaneSettings) -> None:
    network = WantedNetwork(requested=make.network(1), mtu=1450, settings=settings)
    network.add_endpoint(make.endpoint(1, 2))
    wanted = network.objects()
    observed = {
        key: replace(item, addresses=item.addresses | {ipaddress.ip_interface("1.2.3.4/32")})
        if isinstance(item, ContainerInterface)
        else item
        for key, item in wanted.items()
    }
    assert plan(wanted, observed) == ()
    assert plan(observed, wanted) != ()


@pytest.mark.parametrize("shared", [False, True])
def test_only_remote_endpoints_that_the_kernel_refuses_are_left_out(
    make: Any,
    settings: DataplaneSettings,
    kernel: Any,
    monkeypatch: pytest.MonkeyPatch,
    shared: bool,
) -> None:
    reconciler = Reconciler(settings, kernel)
    network = make.network(1, v6=True, extra=True)
    reconciler.put_network(network)
    reconciler.attach(make.endpoint(1, 2))
    remote = [make.remote(1, n, vtep=2 + n % 2, mac=9 if shared else None) for n in range(20, 30)]
    invalid = replace(make.remote(1, 40), ip=ipaddress.ip_address("10.0.1.255"))
    refused = make.remote(1, 41)
    accept = kernel.apply

    def apply(scope: str, operations: Any) -> None:
        if any(getattr(each.object, "ip", None) == refused.ip for each in operations):
            raise HostError("the kernel refuses 10.0.1.41")
        accept(scope, operations)

    monkeypatch.setattr(kernel, "apply", apply)
    failures = set_peers(reconciler, network.id, [*remote, invalid, refused])
    assert [failure.id for failure in failures] == ["10.0.1.255", "10.0.1.41"]
    assert_in_wanted_state(reconciler, kernel)
    assert reconciler.stats(DataplaneStats()).peers == len(remote)
    assert reconciler.networks.vteps() == {ipaddress.ip_address(f"192.0.2.{n}") for n in (2, 3)}
    kernel.fail_after = 0
    assert set_peers(reconciler, network.id, []) == (), "the second attempt succeeds"
    assert_in_wanted_state(reconciler, kernel)
    assert reconciler.stats(DataplaneStats()).peers == 0


def test_damage_of_a_device_is_repaired_with_its_rules(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """The chains that are attached to a VXLAN device disappear with it."""
    reconciler = Reconciler(settings, kernel)
    network = make.network(1, extra=True)
    reconciler.put_network(network)
    held = kernel.held[network.id[:12]]
    for device in [item for item in held.values() if isinstance(item, VxlanDevice)]:
        kernel.delete_link(held, device)
    assert reconciler.check_router(network.id).failures == ()
    assert_in_wanted_state(reconciler, kernel)


@pytest.mark.parametrize(
    ("interface", "is_reported"),
    [
        *((name, True) for name in ("eth1", "br-lan", "br-ex", "br-0", "docker-lan", "cnic0")),
        *((name, False) for name in ("br-0123456789ab", "docker0", "docker_gwbridge")),
        *((name, False) for name in ("podman1", "cni-podman0", "cni0")),
    ],
)
def test_new_routes_are_reported_unless_an_engine_added_them(
    settings, kernel, interface, is_reported
):
    reconciler = Reconciler(settings, kernel)
    reconciler.routes.read()
    kernel.routes = lambda: (HostRoute(ipaddress.ip_network("10.0.1.0/24"), interface, True),)
    assert reconciler.routes.read() is is_reported
    assert not reconciler.routes.read()


def test_statistics_can_be_read_while_the_worker_adds_a_network(make, settings, kernel):
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))

    class Interrupted(dict):
        def __len__(self):
            reconciler.put_network(make.network(2))  # the threads switch at this moment
            return 0

    reconciler.networks[make.network(1).id].endpoints = Interrupted()
    assert reconciler.stats(DataplaneStats()).networks == 1
    assert reconciler.stats(DataplaneStats()).networks == 2


def test_an_outbound_interface_is_planned_without_the_others(settings, kernel, make):
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(make.network(1))
    costs = set()
    for number in range(2, 9):
        reconciler.attach(make.endpoint(1, number, out=True))
        endpoint = make.endpoint(1, 9, out=True)
        with counting_lines() as lines:
            reconciler.attach(endpoint)
            (address,) = reconciler.outbound.addresses(endpoint.id)
            assert reconciler.outbound.needs({address})
            reconciler.detach(endpoint.id)
            assert not reconciler.outbound.needs({address})
        costs.add(lines["plan"] + lines["OutboundAccess.addresses"])
    (cost,) = costs
    assert cost > 0
    assert_in_wanted_state(reconciler, kernel)
