"""From the kernel's running totals to a node's flows."""

from __future__ import annotations

import pytest
from support.samples.flows import flow

from agent.flows import ledger, state
from agent.flows.cursor import Count, Cursor, Element
from agent.flows.ledger import Ledger, Loss
from swarm.util.disk import DiskQueue

A, B = Element("10.0.1.2", "10.0.1.3", "tcp", 80), Element("10.0.1.2", "10.0.1.4", "tcp", 80)


def advance(cursor, total, counts, now):
    new, lost = cursor.advance(
        total, {key: Count(n, now, now + 3600) for key, n in counts.items()}, now
    )
    return {key: each.connections for key, each in new.items()}, lost


def test_each_connection_is_new_once():
    cursor = Cursor()
    assert advance(cursor, 3, {A: 3}, 10) == ({A: 3}, 0)
    assert advance(cursor, 4, {A: 3, B: 1}, 20) == ({B: 1}, 0)


def test_connections_between_the_counter_and_the_listing_are_not_lost_later():
    cursor = Cursor()
    assert advance(cursor, 3, {A: 5}, 10) == ({A: 5}, 0)
    assert advance(cursor, 5, {A: 5}, 20) == ({}, 0)


def test_connections_without_an_element_are_lost_once():
    cursor = Cursor()
    assert advance(cursor, 9, {A: 2}, 10) == ({A: 2}, 7)
    assert advance(cursor, 10, {A: 3}, 20) == ({A: 1}, 0)


def test_an_element_that_expired_or_was_deleted_starts_again():
    cursor = Cursor()
    advance(cursor, 2, {A: 1, B: 1}, 10)
    cursor.checked = 4000
    assert advance(cursor, 3, {A: 1}, 4005) == ({A: 1}, 0)
    cursor.forget([A])
    assert advance(cursor, 5, {A: 2}, 4010) == ({A: 2}, 0)


def test_an_element_that_stayed_in_use_while_the_agent_was_down_continues():
    cursor = Cursor()
    advance(cursor, 5, {A: 5}, 10)
    assert advance(cursor, 50, {A: 50}, 9000) == ({A: 45}, 0)


def test_a_port_scan_displaces_only_its_own_flows():
    flows = Ledger()
    flows.add(flow("api db 5432/tcp allowed"))
    for port in range(1, ledger.MAX_FLOWS_PER_CLIENT + 4):
        flows.add(flow(f"scan db {port}/tcp refused", 2, last=port))
    assert len(flows) == ledger.MAX_FLOWS_PER_CLIENT + 1
    assert next(iter(flows)).key.client == "api"
    assert flows.losses == {"blue": Loss(6, 3 * 10**9)}


def test_the_flow_that_was_idle_longest_makes_room():
    flows = Ledger()
    for number in [*range(ledger.MAX_FLOWS), 0, ledger.MAX_FLOWS]:
        flows.add(flow(f"c{number} db 80/tcp allowed"))
    clients = {each.key.client: each.connections for each in flows}
    assert (len(clients), clients["c0"], "c1" in clients) == (ledger.MAX_FLOWS, 2, False)
    assert flows.losses["blue"].connections == 1


async def restarted(saved: state.State, directory) -> state.State:
    """Save the state, and return it as the next daemon loads it."""
    disk = DiskQueue()
    file = state.FlowsFile(directory, disk)
    file.save(saved)
    await disk.run(int)  # follows the write
    return await file.load()


async def test_flows_and_cursors_survive_a_restart(tmp_path):
    saved = state.State(
        names={"blue": "b"}, tables={"blue": state.TableCursors("reader-1", {"allowed": Cursor()})}
    )
    saved.ledger.add(flow("api db 5432/tcp allowed", 3, last=7))
    saved.ledger.lose("blue", 4, 5)
    advance(saved.tables["blue"].cursors["allowed"], 3, {A: 3}, 10)
    loaded = await restarted(saved, tmp_path)
    assert (list(loaded.ledger), loaded.ledger.losses) == (list(saved.ledger), saved.ledger.losses)
    assert (loaded.names, loaded.tables) == (saved.names, saved.tables)


@pytest.mark.parametrize("content", ["", "[]", '{"flows": "?"}', '{"flows": "", "losses": 1}'])
async def test_a_damaged_file_is_reported_as_a_loss(tmp_path, content):
    (tmp_path / state.FILE).write_text(content)
    loaded = await state.FlowsFile(tmp_path, DiskQueue()).load()
    assert (len(loaded.ledger), loaded.damaged > 0) == (0, True)
    assert (await restarted(loaded, tmp_path)).damaged == loaded.damaged
