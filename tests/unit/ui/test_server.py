"""Who gets the page of ``swarm ui``."""

import asyncio

import pytest
from aiohttp.test_utils import TestClient, TestServer

from swarmctl.ui.server import COOKIE, UiServer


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
