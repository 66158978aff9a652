"""What users add to the table of published ports returns with that table, or no port opens."""

import threading

import pytest

from agent.balancer.rules import PUBLISHED_PORTS
from agent.nft import user_rules
from agent.nft.writer import TableWriter
from agent.places import HOST
from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

NAME = PUBLISHED_PORTS.table.name
ADDITIONS = f"""table {NAME} {{
    counter refused {{ }}
    set office {{ type ipv4_addr; flags interval; elements = {{ 192.0.2.0/24, 10.1.2.3, 10.3.0.0/16 }}; }}
    chain admin {{ ip saddr != @office counter name refused drop comment "a }} b"; }}
    chain user {{ tcp dport {{ 81, 82 }} counter jump admin; meta l4proto . th dport @known4 accept; }}
}}"""  # noqa: E501


@pytest.fixture
def nft(netns):
    with in_netns(netns), Nftables() as nft:
        yield nft


@pytest.fixture
def start(nft, tmp_path, monkeypatch):
    monkeypatch.setattr(user_rules, "DISK_TIMEOUT", 120)

    def start():
        writer = TableWriter(lambda _, step: step(nft), tmp_path, companion=lambda _: None)
        writer.put(HOST, PUBLISHED_PORTS.table, {})
        return writer

    return start


@pytest.fixture
def writer(nft, start):
    writer = start()
    nft.run(ADDITIONS)
    assert writer.check(HOST) == (0, [])
    return writer


@pytest.mark.parametrize(
    "damage", ["flush ruleset", f"flush table {NAME}", f"flush chain {NAME} first"]
)
def test_rules_return_once_with_a_running_agent_and_with_a_new_one(nft, writer, start, damage):
    before = nft.script(NAME)
    for repair in (lambda: writer.check(HOST), start):
        nft.run(damage)
        repair()
        assert nft.script(NAME) == before


def test_deleted_rules_stay_deleted(nft, writer):
    for command in (f"flush chain {NAME} user", "flush ruleset"):
        nft.run(command)
        writer.check(HOST)
        assert "jump admin" not in nft.script(NAME)


def test_a_firewall_file_that_defines_the_chain_replaces_the_saved_rules(nft, writer):
    for command in (f"table {NAME} {{ chain user {{ udp dport 53 drop; }}; }}", ""):
        nft.run(f"flush ruleset\n{command}")
        assert writer.check(HOST) == (1, [])
        assert nft.script(NAME).count("udp dport 53 drop") == 1
        assert "admin" not in nft.script(NAME)


@pytest.mark.parametrize(
    "spoil", [lambda text: text[:-9], lambda text: text.replace("tcp", 'iif "gone" tcp')]
)
def test_no_port_opens_without_the_rules(nft, writer, start, tmp_path, spoil):
    file = tmp_path / "overswarm-ports.nft"
    file.write_text(spoil(file.read_text()))
    nft.run("flush ruleset")
    with pytest.raises(HostError, match=f"ports stay closed, because your rules in {file}"):
        start()
    assert "correct or delete that file" in writer.check(HOST)[1][0]
    assert not nft.script(NAME)
    file.unlink()
    assert writer.check(HOST) == (1, [])


def test_a_hanging_disk_neither_stalls_the_check_nor_loses_new_rules(nft, writer, monkeypatch):
    recovery = threading.Event()
    monkeypatch.setattr(user_rules, "DISK_TIMEOUT", 0)
    monkeypatch.setattr(user_rules, "replace_file", lambda *_, **__: recovery.wait())
    try:
        for port in (83, 84):
            nft.run(f"add rule {NAME} user tcp dport {port} drop")
            assert writer.check(HOST) == (0, [])
        before = nft.script(NAME)
        nft.run("flush ruleset")
        assert writer.check(HOST) == (1, [])
        assert sorted(nft.script(NAME).split()) == sorted(before.split())
    finally:
        recovery.set()


def test_rules_that_precede_the_agent_are_saved(nft, start, tmp_path):
    nft.run(f"table {NAME} {{ chain user {{ tcp dport 81 drop; }}; }}")
    start()
    saved = (tmp_path / "overswarm-ports.nft").read_text()
    assert saved.split() == f"table {NAME} {{ chain user {{ tcp dport 81 drop }} }}".split()
