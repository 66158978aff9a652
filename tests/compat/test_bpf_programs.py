"""This release and the last one replace each other's BPF programs without losing a packet."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from netns.fastpath.test_restart import _program
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.releases import LAST, Release, downgrade, upgrade
from support.namespaces.conversations import Conversation, router_netns
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(600)]


def _chatter(talk: Conversation, stop: threading.Event) -> None:
    """Exchange datagrams until stopped. A lost one raises an error."""
    for _ in range(1_000_000):
        talk.exchange(rounds=1)
        if stop.wait(0.002):
            return


def test_programs_are_replaced_only_by_another_release(tmp_path):
    release = Release.extract(LAST, tmp_path / "last")
    with clean_lab("bpf") as lab:
        lab.up(managers=1, workers=1)
        cluster = Cluster(lab)
        network_id = cluster.network("blue")
        ends, routers = [], []
        for host in ("m1", "w1"):
            cluster.serve(host, f"on-{host}", "blue")
            ends.append(str(cluster.process_directory(host, f"on-{host}") / "ns/net"))
            routers.append(router_netns(lab, host, network_id))
        address = cluster.address("w1", "on-w1")
        cluster.eventually_executes("m1", "on-m1", "ping", "-n", "-c1", "-W1", address)

        def program_in_use() -> int:
            cluster.eventually_fetches("w1", "blue", "http://on-m1:8080/")
            with Conversation(*ends, address) as probe:
                eventually(lambda: probe.bypasses(routers), bool)
            return _program(routers[1])

        programs = [program_in_use()]
        stop = threading.Event()
        with Conversation(*ends, address, udp=True) as talk, ThreadPoolExecutor(1) as pool:
            chatter = pool.submit(_chatter, talk, stop)
            try:
                downgrade(lab, "w1", release)
                programs.append(program_in_use())
                for _ in range(2):
                    upgrade(lab, "w1")
                    programs.append(program_in_use())
            finally:
                stop.set()
            chatter.result()
        first, downgraded, upgraded, restarted = programs
        assert first != downgraded != upgraded == restarted
