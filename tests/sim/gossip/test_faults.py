"""Under any fault, a cluster ends with equal tables that hold what their owners have published."""

from __future__ import annotations

import random

import pytest
from support.gossip.simulation import TABLE, Host, Simulation, key_set

from agent.gossip import LAN, MemberState

NETS = ("net-a", "net-b")


def names(*hosts: Host) -> set[str]:
    return {host.node.name for host in hosts}


def first_keys(*hosts: Host) -> set[str]:
    return {f"{host.address}-first" for host in hosts}


# -- gossip -------------------------------------------------------------------------------------


def test_new_cluster_converges_within_seconds(seed: int) -> None:
    sim = Simulation(seed)
    sim.start_hosts(8, *NETS)
    sim.converge(5.0)
    assert sim.largest <= sim.timing.packet_size


def test_change_reaches_a_small_cluster_within_100_ms(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(6, *NETS)
    sim.converge(5.0)
    sim.put(hosts[3], "net-a", "late", b"x")
    sim.run(0.1)
    assert not sim.problems()


def test_lost_datagrams_lose_no_entries(seed: int) -> None:
    sim = Simulation(seed, loss=0.2)
    hosts = sim.start_hosts(7, *NETS)
    sim.run(10.0)
    for number in range(20):
        host = sim.rng.choice(hosts)
        sim.put(host, "net-a", f"{host.address}-{number % 5}", b"%d" % number)
        if number % 4 == 3:
            sim.delete(host, "net-a", f"{host.address}-{number % 5}")
        sim.run(1.0)
    sim.loss = 0.0
    sim.converge(60.0)


def test_late_and_duplicate_datagrams_have_no_effect(seed: int) -> None:
    sim = Simulation(seed, disorder=0.2, loss=0.05)
    hosts = sim.start_hosts(6, *NETS)
    sim.run(10.0)
    for number in range(30):
        host = sim.rng.choice(hosts)
        sim.put(host, "net-a", f"{host.address}-{number % 3}", b"%d" % number)
        if number % 3 == 2:
            sim.delete(host, "net-a", f"{host.address}-{number % 3}")
        if number % 7 == 6:
            sim.quit(host, "net-b")
            sim.join(host, "net-b")
            sim.put(host, "net-b", f"{host.address}-again", b"x")
        sim.run(0.5)
    sim.converge(30.0)
    sim.disorder = sim.loss = 0.0
    sim.run(30.0)
    assert not sim.problems()
    assert all(host.node.rejects["replayed"] for host in hosts)


@pytest.mark.long
def test_suspected_members_refute_in_time(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(8, "net")
    sim.converge(30.0)
    sim.loss = 0.4
    sim.run(90.0)
    assert any(line.event == "gossip.member.suspected" for host in hosts for line in host.log)
    refuted = [
        host for host in hosts if any(e.event == "gossip.suspicion.refuted" for e in host.log)
    ]
    assert refuted
    sim.loss = 0.0
    sim.converge(60.0)
    assert all(host.node.swim.me.incarnation > 1 for host in refuted)


# -- partitions ---------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("size", [4, 5, 12])
def test_one_minute_partition_heals_within_10_seconds(seed: int, size: int) -> None:
    sim = Simulation(seed, timing=LAN)
    hosts = sim.start_hosts(size, "net")
    sim.converge(30.0)
    sim.partition(hosts[: size // 2], hosts[size // 2 :])
    sim.run(60.0)
    assert len(hosts[0].entries("net")) < size
    sim.heal()
    sim.converge(10.0)


@pytest.mark.release
def test_five_minute_partition_heals_within_10_seconds(seed: int) -> None:
    sim = Simulation(seed, timing=LAN)
    hosts = sim.start_hosts(5, "net")
    sim.converge(30.0)
    sim.partition(hosts[:2], hosts[2:])
    sim.run(300.0)
    sim.heal()
    sim.converge(10.0)


def test_changes_on_both_sides_of_a_partition_are_merged(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(6, *NETS)
    sim.converge(10.0)
    one, other = hosts[:3], hosts[3:]
    sim.partition(one, other)
    sim.run(40.0)
    assert all(host.entries("net-a").keys() == first_keys(*one) for host in one)
    sim.put(one[0], "net-a", "created", b"1")
    sim.delete(other[0], "net-a", f"{other[0].address}-first")
    sim.put(other[1], "net-b", f"{other[1].address}-first", b"changed")
    sim.run(5.0)
    sim.heal()
    sim.converge(60.0)


def test_departures_during_a_partition_are_final(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(6, *NETS)
    sim.converge(10.0)
    sim.partition(hosts[:3], hosts[3:])
    sim.run(10.0)
    sim.quit(hosts[3], "net-a")
    sim.kill(hosts[4])
    sim.leave(hosts[2])
    sim.run(60.0)
    sim.heal()
    sim.converge(90.0)


def test_hosts_that_cannot_reach_each_other_directly_stay_alive(seed: int) -> None:
    """Others relay the pings."""
    sim = Simulation(seed)
    hosts = sim.start_hosts(6, *NETS)
    sim.converge(10.0)
    a, b = hosts[2:4]
    sim.block([a], [b])
    for _ in range(40):
        sim.run(1.0)
        for host in hosts:
            assert host.members() == names(*hosts)
            assert host.entries("net-a").keys() == first_keys(*hosts)
    sim.put(a, "net-a", "indirect", b"x")
    sim.run(3.0)
    assert b.entries("net-a") == sim.published("net-a")
    sim.heal()
    sim.converge(30.0)


@pytest.mark.parametrize("deaf", [True, False])
def test_host_that_hears_nobody_or_is_heard_by_nobody_is_dead(seed: int, deaf: bool) -> None:
    sim = Simulation(seed)
    *others, isolated = sim.start_hosts(6, *NETS)
    sim.converge(10.0)
    if deaf:
        sim.block(others, [isolated])
    else:
        sim.block([isolated], others)
    sim.run(60.0)
    for host in others:
        assert host.members() == names(*others)
        assert f"{isolated.address}-first" not in host.entries("net-a")
    sim.put(isolated, "net-a", "meanwhile", b"x")
    sim.heal()
    sim.converge(30.0)


@pytest.mark.long
def test_partition_and_restart_with_ipv6(seed: int) -> None:
    sim = Simulation(seed)
    hosts = [sim.start(f"fd00:6::{index + 1:x}", seeds=["fd00:6::1"]) for index in range(5)]
    for host in hosts:
        sim.join(host, "net")
        sim.put(host, "net", host.address, b"first")
    sim.converge(10.0)
    sim.partition(hosts[:2], hosts[2:])
    sim.run(40.0)
    assert len(hosts[0].entries("net")) == 2
    sim.kill(hosts[4])
    sim.heal()
    restarted = sim.start(hosts[4].address, seeds=["fd00:6::1"])
    sim.join(restarted, "net")
    sim.put(restarted, "net", "restarted", b"x")
    sim.converge(60.0)


# -- hosts that die, leave and restart ----------------------------------------------------------


def test_dead_host_and_its_entries_are_gone_within_15_seconds(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(6, *NETS)
    sim.converge(10.0)
    sim.kill(hosts[4])
    sim.converge(15.0)
    sim.run(60.0)
    assert not sim.problems()


@pytest.mark.parametrize("same_name", [False, True])
@pytest.mark.parametrize("moved", [False, True])
def test_restarted_host_owns_its_entries_again(seed: int, same_name: bool, moved: bool) -> None:
    sim = Simulation(seed)
    old = sim.start_hosts(5, *NETS)[4]
    sim.converge(10.0)
    for number in range(30):  # its clock is far ahead of a new one
        sim.put(old, "net-a", "kept", b"old %d" % number)
    sim.run(2.0)
    sim.kill(old)
    # A known name at another address is accepted only when the old member is forgotten.
    sim.run(80.0 if moved and same_name else 3.0)
    new = sim.start(
        "10.0.0.77" if moved else old.address,
        seeds=["10.0.0.1"],
        name=old.node.name if same_name else None,
        incarnation=old.node.swim.me.incarnation + 1 if same_name else 1,
    )
    sim.join(new, "net-a")
    sim.put(new, "net-a", "kept", b"new")
    sim.converge(60.0)
    sim.run(40.0)
    assert not sim.problems()


def test_host_that_leaves_is_gone_at_once(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(5, *NETS)
    sim.converge(10.0)
    sim.leave(hosts[3])
    assert not sim.problems()
    sim.run(45.0)
    assert not sim.problems()


def test_entry_that_two_hosts_publish_returns_to_the_living_one(seed: int) -> None:
    for leaves in (True, False):
        sim = Simulation(seed)
        first, second, watcher = sim.start_hosts(5, "net")[1:4]
        sim.converge(30.0)
        sim.put(first, "net", "shared", b"first")
        sim.run(2.0)
        second.node.db.publisher.put(TABLE, "net", "shared", b"second")
        sim.process(second)
        sim.run(2.0)
        assert watcher.entries("net")["shared"] == b"second"
        if leaves:
            sim.leave(second)
        else:
            sim.kill(second)
        sim.run(2.0 if leaves else 20.0)
        assert watcher.entries("net")["shared"] == b"first"


@pytest.mark.long
def test_quickly_leaving_and_joining_a_network_leaves_no_old_entries(seed: int) -> None:
    sim = Simulation(seed, loss=0.05)
    hosts = sim.start_hosts(5, "net")
    for number in range(150):
        host = sim.rng.choice(hosts)
        sim.quit(host, "net")
        sim.run(sim.rng.choice((0.0, 0.02, 0.2)))
        sim.join(host, "net")
        sim.put(host, "net", f"{host.address}-{number % 7}", b"%d" % number)
        sim.run(sim.rng.choice((0.0, 0.05, 0.3)))
    sim.loss = 0.0
    sim.converge(60.0)
    assert all(len(host.published["net"]) == 1 for host in hosts)


@pytest.mark.long
def test_random_faults(seed: int) -> None:
    sim = Simulation(seed, loss=0.1)
    sim.start_hosts(7, *NETS)
    rng: random.Random = sim.rng
    sim.run(5.0)
    for _ in range(60):
        host, net = rng.choice(sim.living()), rng.choice(NETS)
        match rng.randrange(12):
            case 0:
                sim.quit(host, net)
            case 1 | 2:
                sim.join(host, net)
            case 3 | 4 | 5 | 6:
                sim.join(host, net)
                key = f"{host.address}-{rng.randrange(4)}"
                sim.put(host, net, key, rng.randbytes(rng.randrange(1, 60)))
            case 7 | 8:
                for key in list(host.published.get(net, ()))[:1]:
                    sim.delete(host, net, key)
            case 9:
                some = rng.sample(sim.living(), 2)
                sim.partition(some, [h for h in sim.living() if h not in some])
            case 10:
                sim.heal()
            case 11 if host.address not in {"10.0.0.1", "10.0.0.2"}:
                sim.kill(host)
                restarted = sim.start(host.address, seeds=["10.0.0.1", "10.0.0.2"])
                sim.join(restarted, net)
                sim.put(restarted, net, f"{host.address}-0", b"restarted")
        sim.run(rng.random() * 2)
    sim.heal()
    sim.loss = 0.0
    sim.converge(120.0)
    sim.run(20.0)
    assert not sim.problems()


# -- clocks and keys ----------------------------------------------------------------------------


@pytest.mark.long
def test_stopped_process_and_clock_jumps_kill_nobody(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(5, *NETS)
    sim.converge(10.0)
    stopped, ahead, behind = hosts[1:4]
    stopped.paused = True
    sim.run(120.0)
    sim.resume(stopped)
    ahead.clock += 3600.0
    behind.clock -= 3600.0
    for _ in range(300):
        sim.run(0.1)
        for host in (stopped, ahead, behind):
            dead = {member.name for member in host.node.swim.members if member.gone}
            assert dead <= names(stopped)
    sim.converge(60.0)


def test_probes_from_before_a_stop_accuse_nobody(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(5, "net")
    sim.converge(30.0)
    stopped, silent = hosts[2:4]
    sim.partition([silent], [stopped])
    sim.run(3.0)
    stopped.paused = True
    sim.run(200.0)
    sim.heal()
    before = len(stopped.log)
    sim.resume(stopped)
    assert stopped.node.timers.stalled > 190.0
    assert "gossip.member.down" not in {line.event for line in stopped.log[before:]}
    assert MemberState.DEAD not in {member.state for member in stopped.node.swim.members}
    sim.converge(60.0)


def test_host_that_missed_two_key_rotations_is_understood_at_once(seed: int) -> None:
    sim = Simulation(seed)
    *others, late = sim.start_hosts(4, *NETS)
    sim.converge(10.0)
    for generation in (1, 2):
        for host in others:
            host.node.keyring.replace(key_set(generation))
            sim.run(0.5)
    late.node.keyring.replace(key_set(2))
    sim.run(3.0)
    before = late.node.rejects.copy()
    sim.put(others[0], "net-a", "after-rotation", b"x")
    sim.run(2.0)
    assert late.node.rejects == before
    sim.converge(30.0)
