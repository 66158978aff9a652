"""A Compose project joins a network of the swarm only if its files say so."""

import os

import pytest

from agent.engines.compose_networks import MAX_FILE, check_network
from agent.engines.descriptions import Container
from swarm.errors import PreconditionError

PLAIN = "services: {db: {image: db}}"
EXTERNAL = "networks: {default: {name: shop_default, external: true}}"


async def is_refused(paths, network="shop_default", is_new=True):
    async def get(path):
        assert path == "/networks/copy"
        return {"Name": network}

    labels = {
        "com.docker.compose.project": "shop",
        "com.docker.compose.config-hash": "1",
        "com.docker.compose.project.config_files": ",".join(map(str, paths)),
    }
    try:
        await check_network(get, Container(id="c", name="db", labels=labels, is_new=is_new), "copy")
    except PreconditionError as error:
        return "'external: true'" in str(error)
    return False


def write(directory, *texts):
    paths = [directory / f"{number}.yaml" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    return paths


@pytest.mark.parametrize(
    ("texts", "network", "expected"),
    [
        ([PLAIN], "shop_default", True),
        ([PLAIN], "shop_default.subnets-2", True),
        (["networks:\n  back:\n"], "shop_back", True),
        (["networks: {back: {name: blue}}"], "blue", True),
        (["networks: {back: {external: false}}"], "shop_back", True),
        (["networks: {proxy: {external: true}}"], "shop_default", True),
        ([EXTERNAL, "networks: {default: {external: false}}"], "shop_default", True),
        ([EXTERNAL], "shop_default", False),
        ([PLAIN, EXTERNAL], "shop_default", False),
        (["networks: {shop_default: {external: true}}"], "shop_default", False),
        (["networks: {default: {external: {name: shop_default}}}"], "shop_default", False),
        (["x-a: &a {external: true}\nnetworks: {b: {<<: *a, name: blue}}"], "blue", False),
        (["networks: {back: {name: blue, external: '${SHARED}'}}"], "blue", False),
        (["networks: {b: {name: '${NAME}', external: true}}"], "shop_default", False),
        (["networks: {b: {name: 'proxy_${NAME}', external: true}}"], "shop_default", True),
        (["include: [other.yaml]"], "shop_default", False),
        ([PLAIN], "blue", False),  # as with network_mode
        (["{"], "shop_default", False),
        ([PLAIN + " " * MAX_FILE], "shop_default", False),
    ],
)
async def test_the_files_decide(tmp_path, texts, network, expected):
    assert await is_refused(write(tmp_path, *texts), network) is expected


async def test_a_container_that_has_run_starts_again(tmp_path):
    assert not await is_refused(write(tmp_path, PLAIN), is_new=False)


async def test_only_regular_files_are_read(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", tmp_path / "missing", "-", "/a\0b"):
        assert not await is_refused([*write(tmp_path, PLAIN), path])
