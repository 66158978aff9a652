"""Encrypted networks have their namespace and associations in every order of events."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest
from support.namespaces.peers import put_peer, remove_peer, set_peers

from agent.dataplane.model import DataplaneSettings, WantedState
from agent.dataplane.names import IPSEC_SCOPE
from agent.dataplane.plan import ipsec_keys
from agent.dataplane.plan.objects import (
    Delete,
    IpsecPolicy,
    Put,
    SecurityAssociation,
    SetElement,
    VxlanDevice,
)
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.takeover import reconcile
from swarm.errors import HostError


def encrypted(make: Any, number: int = 1) -> Any:
    return make.network(number, encrypted=True)


def keys(make: Any, *numbers: int) -> list[Any]:
    return [make.key(number) for number in numbers]


def associations(kernel: Any) -> list[SecurityAssociation]:
    return [item for item in kernel.ipsec.values() if isinstance(item, SecurityAssociation)]


def record(kernel: Any) -> list[Any]:
    """Return a list that every following operation is added to."""
    seen: list[Any] = []
    apply = kernel.apply

    def recording(scope: str, operations: Any) -> None:
        seen.extend(operations)
        apply(scope, operations)

    kernel.apply = recording
    return seen


def spis(kernel: Any) -> set[int]:
    return {int(item.value) for item in kernel.ipsec.values() if isinstance(item, SetElement)}


def test_the_namespace_comes_with_the_first_network_and_goes_with_the_last(make, settings, kernel):
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(make.network(3))
    assert reconciler.encryption.check(0).drift == 0
    assert IPSEC_SCOPE not in kernel.scopes
    for number in (1, 2):
        reconciler.put_network(encrypted(make, number))
    put_peer(reconciler, make.remote(1, 20))
    assert len(associations(kernel)) == 7
    assert spis(kernel) == {item.spi for item in associations(kernel) if not item.outbound}
    reconciler.remove_network(encrypted(make).id)
    assert IPSEC_SCOPE in kernel.scopes
    assert spis(kernel) == set()
    reconciler.remove_network(encrypted(make, 2).id)
    assert kernel.ipsec == {}
    assert IPSEC_SCOPE not in kernel.scopes


def test_a_network_that_cannot_be_created_leaves_no_namespace(make, settings, kernel):
    for step in itertools.count():
        kernel.fail_after = step
        try:
            Reconciler(settings, kernel).put_network(encrypted(make))
        except HostError:
            assert IPSEC_SCOPE not in kernel.scopes, step
        else:
            break
    assert step > 10


def test_decrypted_bytes_are_counted_across_keys(make, settings, kernel):
    node = Reconciler(settings, kernel)
    node.encryption.set_keys(keys(make, 1, 2, 3), 0)
    node.put_network(encrypted(make))
    put_peer(node, make.remote(1, 20))
    kernel.associations = lambda: associations(kernel)
    first, second, *_ = (item for item in associations(kernel) if not item.outbound)
    for item, size, total in (
        (first, 100, 100),
        (first, 150, 150),
        (second, 7, 157),
        (first, 3, 160),
    ):
        kernel.ipsec[item.key] = replace(item, size=size)
        assert node.encryption.received_bytes() == {item.source: total}


def test_there_are_associations_for_each_node_on_an_encrypted_network(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """One set per tunnel address, shared by endpoints and networks; none for plain networks."""
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(make.network(2))
    set_peers(reconciler, make.network(2).id, [make.remote(2, 20, vtep=9)])
    assert associations(kernel) == []
    reconciler.put_network(encrypted(make))
    net = encrypted(make).id
    remote = [make.remote(1, n, vtep=v) for n, v in ((20, 2), (21, 2), (22, 3))]
    set_peers(reconciler, net, remote)
    sources = {str(item.source) for item in associations(kernel) if not item.outbound}
    assert sources == {"192.0.2.2", "192.0.2.3"}
    remove_peer(reconciler, net, make.remote(1, 20).ip)
    assert len(associations(kernel)) == 14
    remove_peer(reconciler, net, make.remote(1, 21).ip)
    assert len(associations(kernel)) == 7
    put_peer(reconciler, make.remote(1, 22, vtep=4))
    destinations = {str(item.destination) for item in associations(kernel) if item.outbound}
    assert destinations == {"192.0.2.4"}
    seen = record(kernel)
    put_peer(reconciler, make.remote(1, 23, vtep=4))
    assert not any(isinstance(op.object, SecurityAssociation | IpsecPolicy) for op in seen)


def test_rotation_creates_first_and_keeps_withdrawn_keys_for_a_while(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(encrypted(make))
    put_peer(reconciler, make.remote(1, 20))
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    seen = record(kernel)
    reconciler.encryption.set_keys(keys(make, 2, 3, 4), 100)
    local, remote = settings.vtep, make.remote(1, 20).vtep
    assert [(type(op), type(op.object), getattr(op.object, "outbound", None)) for op in seen] == [
        (Put, SecurityAssociation, False),
        (Put, SecurityAssociation, False),
        (Put, SecurityAssociation, True),
        (Put, IpsecPolicy, None),
        *[(Put, SetElement, None)] * 2,
    ]
    assert seen[3].object.spi == seen[2].object.spi == ipsec_keys.spi(local, remote, 3)
    assert len(associations(kernel)) == 10
    seen.clear()
    assert reconciler.encryption.check(100 + ipsec_keys.GRACE - 1).drift == 0
    assert seen == []
    assert reconciler.encryption.check(100 + ipsec_keys.GRACE).drift == 0, "expiry is not drift"
    assert [type(op) for op in seen] == [Delete] * 5
    seen[:] = [op for op in seen if isinstance(op.object, SecurityAssociation)]
    assert seen[0].object.spi == ipsec_keys.spi(local, remote, 2)
    assert {op.object.spi for op in seen[1:]} == {
        ipsec_keys.spi(remote, local, 1, short=short) for short in (False, True)
    }
    reconciler.encryption.set_keys(keys(make, 4, 3, 2), 200)
    assert len(seen) == 3, "the order of the keys does not matter"


def test_a_network_may_come_before_its_keys(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """It has no connection until then, and none after the keys are withdrawn."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(encrypted(make))
    put_peer(reconciler, make.remote(1, 20))
    assert associations(kernel) == []
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    assert len(associations(kernel)) == 7
    reconciler.encryption.set_keys((), 0)
    assert not any(isinstance(item, IpsecPolicy) and item.spi for item in kernel.ipsec.values())
    assert reconciler.encryption.check(ipsec_keys.GRACE).failures == ()
    assert associations(kernel) == []


@pytest.mark.parametrize("first", ["keys", "reconcile", "check"])
def test_a_new_agent_changes_nothing_that_is_right(
    make: Any, settings: DataplaneSettings, kernel: Any, first: str
) -> None:
    """Whatever it learns first."""
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(encrypted(make))
    reconciler.attach(make.endpoint(1, 2))
    put_peer(reconciler, make.remote(1, 20))
    before = dict(kernel.ipsec)
    seen = record(kernel)
    successor = Reconciler(settings, kernel)
    wanted = WantedState(
        networks=(encrypted(make),), endpoints=(make.endpoint(1, 2),), peers=(make.remote(1, 20),)
    )
    if first == "keys":
        successor.encryption.set_keys(keys(make, 1, 2, 3), 0)
    elif first == "check":
        successor.encryption.check(0)
    assert reconcile(successor, wanted).operations == 0
    successor.encryption.set_keys(keys(make, 1, 2, 3), 0)
    assert successor.encryption.check(0).drift == 0
    assert kernel.ipsec == before
    assert seen == []
    # Another agent learns that nothing of it is wanted any more.
    third = Reconciler(settings, kernel)
    third.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconcile(third, WantedState())
    assert kernel.ipsec == {}


def test_keys_that_changed_while_no_agent_was_running(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """A new cluster may have other keys with the same lamport times."""
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(encrypted(make))
    put_peer(reconciler, make.remote(1, 20))
    successor = Reconciler(settings, kernel)
    reconcile(successor, WantedState(networks=(encrypted(make),), peers=(make.remote(1, 20),)))
    successor.encryption.set_keys([replace(key, key=bytes(16)) for key in keys(make, 1, 2, 3)], 0)
    assert {sa.key_material[:16] for sa in associations(kernel) if sa.key_material} == {bytes(16)}


def test_without_esp_a_network_is_rejected_and_its_old_router_removed(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """Other networks are not affected. Only a positive result is remembered."""
    reconciler = Reconciler(settings, kernel)
    reconciler.put_network(encrypted(make))
    reconciler.put_network(encrypted(make, 2))
    assert kernel.support_checks == 1
    kernel.unsupported = "no ESP here"
    successor = Reconciler(settings, kernel)
    report = reconcile(successor, WantedState(networks=(encrypted(make), make.network(2))))
    assert [failure.id for failure in report.failed] == [encrypted(make).id]
    assert "no ESP here" in report.failed[0].text
    assert list(kernel.held) == [make.network(2).id[:12]]
    with pytest.raises(HostError, match="n1 is encrypted: no ESP here"):
        successor.put_network(encrypted(make))
    kernel.unsupported = ""
    successor.put_network(encrypted(make))


def test_a_takeover_replaces_a_plain_device_of_an_encrypted_network_at_once(make, settings, kernel):
    Reconciler(settings, kernel).put_network(make.network(1))
    reconcile(Reconciler(settings, kernel), WantedState(networks=(encrypted(make),)), defer=True)
    (device,) = [
        item for item in kernel.held["network1xxxx"].values() if isinstance(item, VxlanDevice)
    ]
    assert device.is_encrypted


def test_a_network_changes_between_plain_and_encrypted(
    make: Any, settings: DataplaneSettings, kernel: Any
) -> None:
    """Its VXLAN device is created anew, because the source ports differ."""
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    for is_encrypted in (False, True, False):
        reconciler.put_network(make.network(1, encrypted=is_encrypted))
        put_peer(reconciler, make.remote(1, 20))
        held = kernel.held["network1xxxx"].values()
        (device,) = [item for item in held if isinstance(item, VxlanDevice)]
        assert device.source_ports == ((61440, 61504) if is_encrypted else (32768, 32832))
        assert bool(kernel.ipsec) is is_encrypted


def test_a_check_repairs(make: Any, settings: DataplaneSettings, kernel: Any) -> None:
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(encrypted(make))
    put_peer(reconciler, make.remote(1, 20))
    before = dict(kernel.ipsec)
    kernel.ipsec.clear()
    assert reconciler.encryption.check(0).drift == len(before)
    assert kernel.ipsec == before
    kernel.scopes[IPSEC_SCOPE].clear()
    assert reconciler.encryption.check(0).drift == len(kernel.scopes[IPSEC_SCOPE]) > 0
    kernel.mtu = None  # no device has the tunnel address for a moment
    assert reconciler.encryption.check(0).drift == 0


def test_peers_with_the_same_spi(
    make: Any, settings: DataplaneSettings, kernel: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the same key, one association serves both; it is deleted with the last of them."""
    monkeypatch.setattr(ipsec_keys, "spi", lambda source, target, tag, short=False: 4000 + tag)
    reconciler = Reconciler(settings, kernel)
    reconciler.encryption.set_keys(keys(make, 1, 2, 3), 0)
    reconciler.put_network(encrypted(make))
    net = encrypted(make).id
    set_peers(reconciler, net, [make.remote(1, n, vtep=n) for n in (20, 21)])
    assert len([item for item in associations(kernel) if not item.outbound]) == 3
    assert reconciler.encryption.check(0).failures == ()
    remove_peer(reconciler, net, make.remote(1, 20).ip)
    assert len([item for item in associations(kernel) if not item.outbound]) == 3
    # With different keys it cannot serve both, so the check warns.
    monkeypatch.setattr(ipsec_keys, "spi", lambda source, target, tag, short=False: 4000)
    reconciler.encryption.set_keys(keys(make, 4, 5, 6), 0)
    assert "same SPI" in reconciler.encryption.check(0).failures[0]


@pytest.mark.parametrize("outbound", [False, True])
def test_dockers_format_asks_for_a_key_and_restarts_its_counter(make, settings, kernel, outbound):
    node = Reconciler(settings, kernel)
    node.encryption.set_keys(keys(make, 1, 2, 3), 0)
    node.put_network(encrypted(make))
    put_peer(node, make.remote(1, 20))
    in_use = (sa for sa in associations(kernel) if sa.key_material[:16] == make.key(2).key)
    busy = next(sa for sa in in_use if sa.outbound is outbound)
    for packets, exhausted_key, is_recreated in (
        (ipsec_keys.ROTATE_AFTER - 1, None, False),
        (ipsec_keys.ROTATE_AFTER, 2, False),
        (ipsec_keys.RECREATE_AFTER, 2, outbound),
    ):
        kernel.ipsec[busy.key] = replace(busy, packets=packets)
        assert node.encryption.check(0).failures == ()
        assert node.encryption.exhausted_key == exhausted_key
        assert kernel.ipsec[busy.key].packets == (0 if is_recreated else packets)
    node.encryption.set_keys(keys(make, 2, 3, 4), 0)
    node.encryption.check(0)
    assert node.encryption.exhausted_key is None


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([{}], "esp"),
        ([{"esp_in_udp": True}], "pending"),
        ([{"esp_in_udp": True}, {}], "pending"),
        ([{"esp_in_udp": True, "stale": True}, {"stale": True}], "pending"),
        ([{"esp_in_udp": True, "stale": True}, {}], "esp"),  # the host has gone back to Docker
    ],
)
def test_the_records_of_a_live_agent_choose_the_format(make, settings, kernel, records, expected):
    node = Reconciler(settings, kernel)
    node.encryption.set_keys(keys(make, 1, 2, 3), 0)
    node.put_network(encrypted(make))
    for number, fields in enumerate(records, 20):
        put_peer(node, replace(make.remote(1, number), **fields))
    assert list(node.encryption.formats().values()) == [expected]
    assert bool(associations(kernel)) is (expected == "esp")


@pytest.mark.parametrize(
    ("underlay", "requested", "in_udp", "expected"),
    [
        (1500, 0, True, 1408),
        (1500, 0, False, 1424),
        (9000, 8924, True, 8908),
        (1356, 0, True, 1280),
    ],
)
def test_the_mtu_leaves_room_for_udp(make, settings, kernel, underlay, requested, in_udp, expected):
    kernel.mtu = underlay
    node = Reconciler(replace(settings, esp_in_udp=in_udp), kernel)
    network = make.network(1, encrypted=True, v6=True, mtu=requested)
    assert node.wanted_network(network, ()).mtu == expected
