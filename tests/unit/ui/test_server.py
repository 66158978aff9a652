"""Who gets the page of ``swarm ui``."""

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request

from swarm.errors import UnavailableError
from swarmctl.ui.server import COOKIE, MAX_ID, MAX_MEASUREMENTS, UiServer


@pytest.fixture
async def served():
    server = UiServer(None)
    async with TestClient(TestServer(server.application())) as client:
        yield client, f"/?secret={server.secret}"


async def test_other_ports_do_not_get_the_cookie_of_a_browser(served):
    client, address = served
    page = await client.get(address, headers={"Accept": "text/html"})
    assert page.status == 200
    assert not client.session.cookie_jar.filter_cookies(client.make_url("/").with_port(1))
    client.session.cookie_jar.clear()
    assert (await client.get(page.url.path)).status == 403


async def test_a_script_needs_no_path(served):
    client, address = served
    await client.get(address)
    assert (await client.get("/page.js")).status == 200


async def test_a_cookie_that_is_not_utf_8_is_refused(served):
    reader, writer = await asyncio.open_connection(served[0].host, served[0].port)
    writer.write(b'GET / HTTP/1.0\r\nCookie: %b="\xff"\r\n\r\n' % COOKIE.encode())
    assert (await reader.read()).startswith(b"HTTP/1.0 403")
    writer.close()


@pytest.mark.parametrize("query", ["", "node=", "node=a&task=b", f"service={'a' * (MAX_ID + 1)}"])
async def test_statistics_are_about_one_object(served, query):
    client, address = served
    await client.get(address)
    assert (await client.get(f"/stats?{query}")).status == 400


async def test_further_measurements_wait():
    started, finish = asyncio.Queue(), asyncio.Event()

    async def stats(_kind, object_id):
        started.put_nowait(object_id)
        await finish.wait()
        raise UnavailableError("there is no leader")

    server = UiServer(SimpleNamespace(stats=stats))
    requests = [make_mocked_request("GET", "/?node=a") for _ in range(MAX_MEASUREMENTS + 1)]
    answers = asyncio.gather(*(server.answer(request, "stats") for request in requests))
    await asyncio.sleep(0)
    assert started.qsize() == MAX_MEASUREMENTS
    finish.set()
    assert {(it.status, it.text) for it in await answers} == {(409, "there is no leader")}
