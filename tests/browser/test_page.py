"""The page of ``swarm ui`` in a real browser, with clusters of several sizes."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from playwright.async_api import Page, async_playwright, expect
from support.samples.sample_cluster import sample_state, with_flows

from swarm.errors import NotFoundError
from swarmctl.ui.server import UiServer

pytestmark = pytest.mark.long

HOPS = [
    {"name": "name", "status": "ok", "text": "api.1 has 10.0.1.3"},
    {
        "name": "underlay",
        "status": "failed",
        "text": "no packets arrive",
        "fix": "Open UDP port 4789",
    },
    {"name": "process", "status": "unknown", "text": "not tested"},
]


class Given:
    """Serves a given state instead of a cluster's."""

    def __init__(self, state: dict[str, Any]) -> None:
        self.state = state | {"version": 1}
        self.traced: list[tuple[str, str]] = []
        self._changed = asyncio.Condition()
        self.lines: list[dict[str, Any]] = []
        self.log_closed = asyncio.Event()
        self.usage: dict[str, Any] = {"rows": [], "problems": []}
        self.measured: list[tuple[str, str]] = []

    async def stats(self, kind: str, object_id: str) -> dict[str, Any]:
        self.measured.append((kind, object_id))
        return self.usage

    async def follow_logs(self, _: str) -> AsyncIterator[dict[str, Any]]:
        try:
            while True:
                lines, self.lines = self.lines, []
                yield {"lines": lines, "skipped": 0}
                await asyncio.sleep(0.2)
        finally:
            self.log_closed.set()

    async def change(self, **changes: Any) -> None:
        async with self._changed:
            self.state = self.state | changes | {"version": self.state["version"] + 1}
            self._changed.notify_all()

    async def next(self, old: dict[str, Any], _: float) -> dict[str, Any]:
        async with self._changed:
            await self._changed.wait_for(lambda: self.state["version"] > old.get("version", 0))
        return self.state

    async def trace(self, source: str, target: str) -> list[dict[str, str]]:
        self.traced.append((source, target))
        if target == "gone":
            raise NotFoundError("It is gone.")
        return HOPS


class Browser:
    def __init__(self, browser: Any) -> None:
        self._browser = browser
        self._runners: list[web.AppRunner] = []
        self.address = ""

    async def stop_serving(self) -> None:
        while self._runners:
            await self._runners.pop().cleanup()

    async def open(self, source: Given, path: str = "", **options: Any) -> Page:
        """Serve the page and open it; every error in it fails the test."""
        server: Any = UiServer(source)  # type: ignore[arg-type]
        runner = web.AppRunner(server.application(), access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        self._runners.append(runner)
        self.address = f"http://127.0.0.1:{site.port}/"
        context = await self._browser.new_context(**options)
        page: Page = await context.new_page()
        self.errors: list[str] = []
        self.requests: list[str] = []
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("request", lambda request: self.requests.append(request.url))
        await page.goto(f"{self.address}?secret={server.secret}")
        if path:
            await page.goto(page.url.partition("#")[0] + path)
        await page.wait_for_selector(".tabs button")
        return page


@pytest.fixture
async def browser() -> AsyncIterator[Browser]:
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("needs chromium: run deploy/packages.sh browser")
    async with async_playwright() as playwright:
        launched = await playwright.chromium.launch(executable_path=program, args=["--no-sandbox"])
        opened = Browser(launched)
        yield opened
        await launched.close()
        await opened.stop_serving()
    assert opened.errors == []
    assert all(each.startswith(opened.address) for each in opened.requests), opened.requests


async def test_the_page_says_first_what_is_wrong_and_traces_it(browser: Browser) -> None:
    source = Given(sample_state(3, 21))
    page = await browser.open(source)
    await expect(page.locator("h1")).to_have_text("h2 and h3 cannot reach each other")
    await expect(page).to_have_title("✕ h2 and h3 cannot reach each other")
    await page.get_by_role("button", name="Trace it").click()
    await expect(page.locator(".hop.failed")).to_contain_text("Open UDP port 4789")
    assert source.traced == [("c1", "c2")]
    assert page.url.endswith("#select=c1&select=c2"), "the address can be shared"
    await page.keyboard.press("Escape")
    paths = {
        key: path | {"encryption": "ESP in UDP"} for key, path in source.state["paths"].items()
    }
    paths["h2 h3"]["only_encrypted"] = True
    await source.change(paths=paths)
    await expect(page.locator("#paths")).to_contain_text("no encrypted packets arrive")
    await page.locator('button[data-id="h1"]').click()
    await expect(page.locator(".facts")).to_contain_text("ESP in UDP with h2, h3")
    await source.change(problems=[], paths={})
    await expect(page.locator("h1")).to_have_text("All is well")


async def test_the_keyboard_alone_is_enough(browser: Browser) -> None:
    source = Given(sample_state(3, 21))
    page = await browser.open(source)
    await page.keyboard.press("/")
    await page.keyboard.type("api.2")
    await page.keyboard.press("Enter")
    await expect(page.locator(".side h2", has_text="api.2")).to_be_visible()
    await page.locator("#map .go[tabindex='0']").focus()
    await page.keyboard.press("ArrowDown")
    await page.keyboard.press("Enter")
    await expect(page.locator(".hop").first).to_be_visible()
    assert await page.locator("#map .go[tabindex='0']").count() == 1
    assert await page.evaluate("document.activeElement.dataset.id") == source.traced[0][1]


async def test_names_are_text(browser: Browser) -> None:
    """Whoever may start a container chooses its name."""
    state = sample_state(3, 6, failing=False)
    name = "<img src=x onerror=alert(1)>\"'"
    state["containers"]["c0"]["name"] = state["hosts"]["h1"]["name"] = name
    page = await browser.open(Given(state))
    await expect(page.locator(".container .name", has_text=name)).to_have_count(1)
    assert await page.locator("img").count() == 0


async def test_old_data_does_not_look_alive(browser: Browser) -> None:
    page = await browser.open(Given(sample_state(3, 6)))
    await expect(page.locator("#live")).to_contain_text("Live from h1")
    await browser.stop_serving()
    await expect(page.locator("#live")).to_contain_text("Disconnected since", timeout=20_000)
    await expect(page.locator("html")).to_have_class("stale")


@pytest.mark.parametrize("hosts", [3, 12, 100])
async def test_the_map_fits_the_window(browser: Browser, hosts: int) -> None:
    """It never scrolls sideways, on a phone either."""
    for width, height in ((1440, 900), (390, 844)):
        page = await browser.open(
            Given(sample_state(hosts, 20 * hosts)), viewport={"width": width, "height": height}
        )
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        assert await page.evaluate(
            "(map => map.scrollWidth <= map.clientWidth)(document.getElementById('map'))"
        )
        assert await page.locator(".host").count() == hosts


async def test_a_large_cluster_redraws_quickly(browser: Browser, record_property: Any) -> None:
    """Only the host that changed is written again. The time is recorded, not judged."""
    source = Given(sample_state(100, 2000))
    page = await browser.open(source)
    await page.evaluate(
        """() => { window.written = new Set()
        new MutationObserver(records => records.forEach(each => written.add(each.target.dataset?.host)))
          .observe(document.getElementById('hosts'), { childList: true, subtree: true }) }"""  # noqa: E501
    )
    containers = {key: dict(each) for key, each in source.state["containers"].items()}
    containers["c7"]["state"] = "failed"
    await source.change(containers=containers)
    await expect(page.locator(".broken[data-id=c7]")).to_have_count(1)
    written = await page.evaluate("[...written]")
    assert written == [containers["c7"]["host"]]
    metrics = await page.evaluate("performance.now()")
    record_property("milliseconds until drawn", round(metrics))


async def test_strangers_get_nothing(browser: Browser) -> None:
    page = await browser.open(Given(sample_state(3, 6)))
    other = await page.context.browser.new_context()  # type: ignore[union-attr]
    for path in ("", "state", "logs?service=web", "trace?from=a&to=b", "page.js", "?secret=wrong"):
        response = await other.request.get(browser.address + path)
        assert response.status == 403, path


async def test_services_are_grouped_by_stack(browser: Browser) -> None:
    state = sample_state(3, 21)
    for name, stack in (("api", "blog"), ("cart", "shop"), ("web", "shop")):  # web is failing
        state["services"][name] |= {"stack": stack, "name": f"{stack}_{name}"}
    page = await browser.open(Given(state))
    await expect(page.locator(".stack th:first-child")).to_have_text(
        ["shop", "blog", "Other services"]
    )
    await expect(page.locator(".services tbody").first.locator("button")).to_have_text(
        ["web", "cart"]
    )


async def test_a_failing_service_shows_its_error_and_log_as_text(browser: Browser) -> None:
    state = sample_state(3, 21)
    lines = ["starting", "<img src=x> " + "long" * 90]
    failed = {"task": "t", "host": "h2", "time": state["time"] - 120}
    state["services"]["web"] |= {
        "error": "task: non-zero exit (1)",
        "failed": failed,
        "log": {"lines": lines},
    }
    state["problems"] = [
        {"id": "s", "severity": "warn", "title": "web is failing", "service": "web"}
    ]
    page = await browser.open(Given(state))
    await page.get_by_role("button", name="Show details").click()
    await expect(page.locator(".failure h3")).to_have_text("Last error 2 minutes ago on h2")
    await expect(page.locator(".failure .error")).to_have_text("task: non-zero exit (1)")
    assert await page.locator(".failure .log").text_content() == "\n".join(lines)
    assert await page.evaluate(
        "(side => side.scrollWidth <= side.clientWidth)(document.getElementById('side'))"
    )


async def test_lines_cross_no_host_or_zone(browser: Browser) -> None:
    state = sample_state(4, 21)
    for host, zone in zip(state["hosts"].values(), ("east", "west", "east", "north"), strict=True):
        host["zone"] = zone
    page = await browser.open(Given(state), viewport={"width": 1440, "height": 900})
    await expect(page.locator(".zone")).to_have_text(["east", "east", "north", "west"])
    await expect(page.locator("#lines .link, #lines .cut")).to_have_count(6)
    crossed = await page.evaluate(
        """() => {
        const origin = document.getElementById('lines').getBoundingClientRect()
        const points = [...document.querySelectorAll('#lines .link, #lines .cut')].flatMap(line =>
          Array.from({ length: line.getTotalLength() }, (_, i) => line.getPointAtLength(i)))
        return [...document.querySelectorAll('.host, .zone')].filter(element => {
          const box = element.getBoundingClientRect()
          return points.some(({ x, y }) => x + origin.left > box.left + 1 && x + origin.left < box.right - 1
            && y + origin.top > box.top + 1 && y + origin.top < box.bottom - 1)
        }).map(element => element.textContent) }"""  # noqa: E501
    )
    assert crossed == []
    clipped = (
        "names => names.filter(name => name.scrollWidth > name.clientWidth)"
        ".map(name => name.textContent)"
    )
    assert await page.locator(".head b, .container:not(.broken) .name").evaluate_all(clipped) == []


async def test_networks_keep_their_colours(browser: Browser) -> None:
    async def colours(state: dict[str, Any]) -> dict[str, str]:
        page = await browser.open(Given(state))
        dots = "dots => dots.map(dot => [dot.parentElement.dataset.network, dot.className])"
        return dict(await page.locator("#networks .dot").evaluate_all(dots))

    state = sample_state(3, 21)
    before = await colours(state)
    assert len(set(before.values())) == 3
    state["networks"] = {
        "new": {"name": "aaa", "created": 1},
        **dict(reversed(state["networks"].items())),
    }
    for container in state["containers"].values():
        container["addresses"] = {"new": "10.9.0.1", "data": "10.3.0.1"}
    after = await colours(state)
    assert after.pop("new") not in before.values()
    assert after == before


TIERS = (
    "web api 8080/tcp allowed 1800",
    "web orders-db 5432/tcp refused 12",
    "api orders-db 5432/tcp allowed 240",
    "worker orders-db 5432/tcp audited 31",
    "thumbs logs 514/udp allowed 7",
)
GRAPH = "#view=connections"


async def test_the_graph_marks_refused_connections(browser: Browser) -> None:
    source = Given(with_flows(sample_state(3, 30, failing=False), *TIERS))
    page = await browser.open(source)
    await page.get_by_role("button", name="Connections 1 refused").click()
    await expect(page.locator(".arrow")).to_have_count(5)
    assert page.url.endswith(GRAPH), "the address can be shared"
    refused = page.locator(".arrow.refused[data-client=web][data-server=orders-db]")
    await expect(refused.locator(".mark")).to_be_visible()
    await expect(page.locator(".arrow .mark")).to_have_count(2)
    await expect(page.locator(".side .refused tbody tr")).to_contain_text(["web → orders-db"])
    await expect(page.locator(".side code")).to_have_text("swarm policy suggest front")
    await expect(page.locator(".card[data-id=api] .port")).to_have_text(["8080/tcp1.8K"])
    boxes = [
        await page.locator(f".card[data-id={id_}]").bounding_box()
        for id_ in ("web", "api", "orders-db")
    ]
    lefts = [box["x"] for box in boxes if box]
    assert lefts[0] < lefts[1] < lefts[2], "clients are left of their servers"

    await page.locator(".card[data-id=web]").focus()
    await page.keyboard.press("Enter")
    await expect(page.locator(".arrow:not(.dim)")).to_have_count(2)
    await expect(page.locator(".side .flows tbody button")).to_have_text(["orders-db", "api"])
    await page.keyboard.press("Escape")

    allowed = {key: each | {"verdict": "allowed"} for key, each in source.state["flows"].items()}
    await source.change(flows=allowed, flowGaps=["the flows of h2 are missing"])
    await expect(page.locator(".arrow .mark")).to_have_count(0)
    await expect(page.locator("#graph")).to_contain_text("Incomplete: the flows of h2 are missing")
    await page.keyboard.press("3")
    await expect(page.locator(".arrow")).to_have_count(5)
    await page.keyboard.press("1")
    await expect(page.locator("#graph code")).to_have_text(
        "swarm network update --policy audit app"
    )
    await page.keyboard.press("c")
    await expect(page.locator(".host").first).to_be_visible()


async def test_a_mark_avoids_the_crossing_of_its_arrow_with_another(browser: Browser) -> None:
    flows = (
        "c a 80/tcp allowed 9",
        "c b 80/tcp allowed 9",
        "a x 80/tcp allowed 9",
        "a y 80/tcp refused 1",
        "b x 80/tcp allowed 9",
        "b y 80/tcp allowed 9",
    )
    page = await browser.open(Given(with_flows(sample_state(3, 6), *flows)), GRAPH)
    await expect(page.locator(".arrow")).to_have_count(len(flows))
    distances = await page.locator(".arrow .line").evaluate_all(
        """lines => {
        const mark = document.querySelector('.arrow .mark')
        const x = mark.cx.baseVal.value, y = mark.cy.baseVal.value
        const points = line => Array.from({ length: line.getTotalLength() }, (_, i) => i)
          .map(i => line.getPointAtLength(i))
        const distance = line => Math.min(...points(line).map(p => Math.hypot(p.x - x, p.y - y)))
        return lines.map(line => distance(line) / mark.r.baseVal.value) }"""
    )
    own, *others = sorted(distances)
    assert own < 0.2
    assert min(others) > 1


@pytest.mark.parametrize("seed", range(3))
async def test_arrows_end_at_their_ports_and_cross_no_card(browser: Browser, seed: int) -> None:
    """Also with cycles, with stacks, and with services that connect to themselves."""
    dice = random.Random(seed)
    flows = {
        f"s{dice.randrange(12)} s{dice.randrange(12)} {dice.randint(1, 3)}/tcp allowed 1"
        for _ in range(22)
    }
    state = with_flows(sample_state(3, 6), *sorted(flows))
    for party in sorted(state["parties"]):
        state["parties"][party]["stack"] = dice.choice(["", "shop", "blog"][: seed + 1])
    page = await browser.open(Given(state), GRAPH)
    await expect(page.locator(".arrow")).to_have_count(len(flows))
    faults = await page.evaluate(
        """() => {
        const matrix = document.getElementById('arrows').getScreenCTM(), faults = []
        const cards = [...document.querySelectorAll('.card')].map(card => [card, card.getBoundingClientRect()])
        for (const arrow of document.querySelectorAll('.arrow')) {
          const line = arrow.querySelector('.line'), { client, server, port } = arrow.dataset
          const points = Array.from({ length: line.getTotalLength() }, (_, i) => line.getPointAtLength(i))
            .map(point => point.matrixTransform(matrix)).map(({ x, y }) => [x, y])
          for (const [card, box] of cards) {
            if (points.some(([x, y]) => x > box.left + 1 && x < box.right - 1 && y > box.top && y < box.bottom))
              faults.push(`${client} to ${server} crosses ${card.title}`)
          }
          const row = [...document.querySelectorAll(`.card[data-id=${server}] .port`)]
            .find(each => each.firstChild.textContent === port).getBoundingClientRect()
          const [x, y] = points.at(-1)
          if (y < row.top || y > row.bottom || Math.abs(x - row.left) > 20) faults.push(`${client} misses ${server} ${port}`)
        }
        for (const [one, a] of cards) for (const [other, b] of cards) {
          if (one !== other && a.left === b.left && a.top <= b.top && b.top < a.bottom) faults.push(`${one.title} covers ${other.title}`)
        }
        return faults }"""  # noqa: E501
    )
    assert faults == []


SHOP = (
    "edge_traefik shop_frontend", "shop_frontend shop_api-gateway", "shop_api-gateway shop_orders",
    "shop_api-gateway shop_catalogue", "shop_orders shop_rabbitmq", "shop_worker shop_rabbitmq",
    "shop_orders shop_postgres-primary", "shop_worker shop_postgres-primary",
    "shop_catalogue shop_elasticsearch", "shop_frontend shop_redis",
    "monitoring_grafana monitoring_prometheus", "monitoring_prometheus shop_orders",
)  # fmt: skip
GRAPHS = {
    "three stacks": SHOP,
    "one client": [f"shop_proxy shop_service-{number}" for number in range(11)],
    "one server": [f"shop_service-{number} shop_postgres" for number in range(11)],
    "a chain": [f"shop_s{number} shop_s{number + 1}" for number in range(11)],
}


def in_stacks(*pairs: str) -> dict[str, Any]:
    """Return a state with flows between services, whose names begin with their stacks."""
    state = sample_state(3, 12)
    names = sorted({name for pair in pairs for name in pair.split()})
    state["services"] = {
        name: {"name": name, "stack": name.partition("_")[0], "wanted": 2, "running": 2}
        for name in names
    }
    for container, name in zip(state["containers"].values(), names, strict=True):
        container |= {"name": f"{name}.1", "service": name}
    return with_flows(state, *(f"{pair} 8080/tcp allowed 1200" for pair in pairs))


async def test_twelve_services_fit_the_window_with_their_whole_names(browser: Browser) -> None:
    source = Given(in_stacks(*SHOP))
    page = await browser.open(source, viewport={"width": 1440, "height": 900})
    clipped = (
        "names => names.filter(name => name.scrollWidth > name.clientWidth)"
        ".map(name => name.textContent)"
    )
    assert await page.locator(".container .name").evaluate_all(clipped) == []
    await page.keyboard.press("c")
    for shape, pairs in GRAPHS.items():
        await source.change(**in_stacks(*pairs))
        arrow = ".arrow[data-client={}][data-server={}]".format(*pairs[0].split())
        await expect(page.locator(arrow)).to_have_count(1)
        assert await page.locator(".card b, .card .port").evaluate_all(clipped) == [], shape
        faults = await page.evaluate(
            """() => {
            const box = element => element.getBoundingClientRect(), graph = document.getElementById('graph')
            const within = (a, b) => a.left >= b.left && a.right <= b.right && a.top >= b.top && a.bottom <= b.bottom
            const frames = [...document.querySelectorAll('.frame')], cards = [...document.querySelectorAll('.card')]
            const stacks = card => frames.filter(frame => within(box(card), box(frame))).map(frame => frame.textContent).join()
            return [cards.length, graph.scrollWidth > graph.clientWidth, graph.scrollHeight > graph.clientHeight, ...cards
              .filter(card => !within(box(card), box(graph)) || stacks(card) !== card.title.split('_')[0]).map(card => card.title)] }"""  # noqa: E501
        )
        assert faults == [12, False, False], shape


async def test_a_service_shows_its_rules_and_their_problems(browser: Browser) -> None:
    state = with_flows(sample_state(3, 30, failing=False), *TIERS)
    state["services"]["api"] |= {"allow": ["80 from web", "81 from wep"], "outbound": []}
    state["findings"] = [{"service": "api", "title": "<b>wep", "fix": "web?", "severity": "warn"}]
    page = await browser.open(Given(state), "#select=api")
    await expect(page.locator(".rules code")).to_have_text(["80 from web", "81 from wep"])
    await expect(page.locator(".rules dd").last).to_have_text("nothing is allowed")
    await expect(page.locator(".finding > *")).to_have_text(["<b>wep", "web?"])
    await page.keyboard.press("Escape")
    await page.get_by_role("button", name="1 finding of swarm doctor").click()
    await expect(page.locator(".finding")).to_contain_text("<b>wep")


async def test_a_service_shows_its_history_homes_runs_and_live_log(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmctl.ui.server.MAX_LOGS", 1)
    state = sample_state(3, 21)
    now, task = state["time"], {"name": "api.1", "host": "h2"}
    state["services"]["api"] |= {
        "job": {"schedule": "@daily", "last": now - 600, "next": now + 300, "result": "failed"},
        "rollout": {
            "kind": "update",
            "phase": "updating",
            "ready": 0,
            "wanted": 1,
            "wait": {"text": "waiting for <b>h2"},
            "slots": [
                {"number": 1, "phase": "retrying", "wait": {"text": "x", "until": now + 300}}
            ],
        },
        "homes": [{"slot": 1, "host": "h2", "problem": "is down"}],
        "tasks": {
            "old": task | {"state": "complete", "created": 1},
            "new": task | {"state": "failed", "created": 2, "error": "<img src=x>"},
        },
    }
    source = Given(state)
    source.lines = [{"time": now - n, "slot": 1, "text": f"<img> {n}"} for n in range(600)]
    page = await browser.open(source, "#select=api")
    runs = ["@daily", "10 minutes ago", "none recorded", "in 5 minutes"]
    await expect(page.locator(".runs dd")).to_contain_text(runs)
    rollout = ["updating waiting for <b>h2", "retrying x, ends in 5 minutes"]
    await expect(page.locator(".rollout dd")).to_have_text(rollout)
    await expect(page.locator(".homes dd")).to_have_text("h2 is down")
    await expect(page.locator(".tasks tbody tr")).to_contain_text(["failed", "<img", "complete"])
    log = page.get_by_role("log")
    await expect(log.locator("div")).to_have_count(500)
    await expect(log.locator("div").last).to_contain_text("<img> 0")

    await log.evaluate("log => { log.scrollTop = 90 }")
    await source.change(time=now + 60)
    await expect(page.locator(".runs")).to_contain_text("in 4 minutes")
    assert await log.evaluate("log => log.scrollTop") == 90, "a redraw keeps the reader's place"
    source.lines = [{"time": now + 1, "slot": 1, "text": "news"}]
    await expect(log.locator("div").last).to_contain_text("news")
    second = await page.evaluate("fetch('logs?service=api').then(answer => answer.text())")
    assert "open already" in second
    await page.keyboard.press("Escape")
    await source.log_closed.wait()


async def test_tasks_are_measured_only_while_the_page_shows_them(browser: Browser) -> None:
    source = Given(sample_state(3, 21))
    name = "<img src=x>"
    row = {"Name": name, "Node": name, "TaskID": name, "Restarts": "2", "NetIO": "unknown"}
    row |= {"CPUUsage": "9.87% / 50%", "MemUsage": "1.5MiB / 64MiB"}
    source.usage = {"rows": [row] * 51, "problems": [f"no figures from {name}"]}
    page = await browser.open(source)
    await page.clock.install()
    assert source.measured == []
    await page.locator(".services [data-id=api]").click()
    cells = [f"{name}{name}, 2 restarts", "9.87%of 50%", "1.5MiBof 64MiB", "unknown"]
    await expect(page.locator(".usage tbody tr").first.locator("td")).to_have_text(cells)
    notes = ["And 1 more task.", f"no figures from {name}"]
    await expect(page.locator(".usage p")).to_have_text(notes)
    assert await page.locator("img").count() == 0
    source.usage = {"rows": [], "problems": []}
    await expect(page.locator(".usage")).to_have_text("Usage no task is running")
    assert set(source.measured) == {("service", "api")}

    await page.keyboard.press("Escape")
    await expect(page.locator(".usage")).to_have_count(0)
    await page.evaluate("() => { window.fetch = () => { window.hasAsked = true } }")
    await page.clock.run_for(10_000)
    assert not await page.evaluate("window.hasAsked")


async def test_a_large_graph_shows_refusals_and_says_what_it_omits(browser: Browser) -> None:
    name = "<img/src=x>\"'"
    flows = [f"proxy app{number} 80/tcp allowed 9" for number in range(200)]
    flows += [f"{name} app1 {port}/tcp refused 1" for port in range(1, 21)]
    page = await browser.open(Given(with_flows(sample_state(3, 6), *flows)), GRAPH)
    await expect(page.locator("#graph-notes")).to_contain_text("Showing 150 of 220 arrows")
    await expect(page.locator(".arrow.refused")).to_have_count(20)
    await expect(page.locator(".card[data-id=app1] .port").last).to_contain_text("14 more ports")
    await expect(page.locator(".card b", has_text=name)).to_have_count(1)
    assert await page.locator("img").count() == 0


async def test_a_phone_lists_connections(browser: Browser) -> None:
    source = Given(with_flows(sample_state(3, 30), *TIERS))
    page = await browser.open(source, GRAPH, viewport={"width": 390, "height": 844})
    await expect(page.locator("#graph-list li").first).to_have_text(
        "web → orders-db 5432/tcprefused"
    )
    assert await page.evaluate("document.documentElement.scrollWidth") <= 390
