"""The docker command prints the same with our managers as with a real engine in swarm mode.

``docker_output.txt`` has commands with their output. An engine must print it, and so must we. To change the commands, edit
them there and run this test with ``RECORD=1``, which takes the output from the engine.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from difflib import unified_diff
from pathlib import Path

import pytest
from support.docker_clients import docker_lab
from support.mixed import engines_in, require_engine

from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(900),  # a hundred commands
]

GOLDEN = Path(__file__).parent / "docker_output.txt"
STACK = """
services:
  web: {image: busybox, command: sleep 1000, ports: ["8088:80"], networks: [front]}
networks: {front: {driver: overlay}}
"""
SUBSTITUTES = (
    (r"SWMTKN-1-\S+", "TOKEN"),
    (r"SWMKEY-1-\S+", "KEY"),
    (r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", "CERTIFICATE"),
    (r'"CertIssuer(\w+)": "[^"]+"', r'"CertIssuer\1": "..."'),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?( ?\+0000 utc| ?\+0000 UTC|Z)?", "TIME"),
    (r"\b((?i:less than a second|about an? \w+)|an? \w+|\d+ \w+) ago\b", "T ago"),
    (r"\b192\.0\.2\.\d+", "ADDRESS"),
    (r'"Index": \d+', '"Index": N'),
    (r"\b(?=[0-9a-z]*\d)[0-9a-z]{25}\b", "ID"),
    (r"\b(?=[0-9a-z]*\d)[0-9a-z]{12}\b", "ID"),
    (r"[ \t]+(?=\S)", " "),
    (r"[ \t]+$", ""),
    (r"(?<=Leader )\d\S+$", "VERSION"),
    # What depends on the version of the engine, or on whether the network is in use on this host
    (r"\bInvalid filter", "invalid filter"),
    (r' "EnableIPv4": true,\n', ""),
    (r'"Containers": (null|\{\})', '"Containers": none'),
)


def normal(text: str, host: str) -> str:
    """Replace what differs from one swarm to the next."""
    text = re.sub(rf"\b{host}\b", "HOST", text)
    for pattern, substitute in SUBSTITUTES:
        text = re.sub(pattern, substitute, text, flags=re.MULTILINE | re.DOTALL)
    return text.strip()


def transcript(host: str, address: str, folder: Path, run: Callable[[str], str]) -> str:
    """Run the commands in the file, and return it with the output that they have now."""
    (folder / "text").write_text("hello\n")
    (folder / "stack.yml").write_text(STACK)
    lines = []
    for command in re.findall(r"^\$ (.*)", GOLDEN.read_text(), re.MULTILINE):
        words = command.replace("HOST", host).replace("ADDRESS", address)
        output = run(words.replace("FOLDER", str(folder)))
        lines.append(f"$ {command}\n{normal(output, host)}\n")
    return "\n".join(lines)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """A host with our daemon, and a host with an engine only."""
    require_engine()
    folder = tmp_path_factory.mktemp("engine")
    with docker_lab("out", "m1") as hosts, engines_in(hosts.lab, ("d1",), folder) as engines:
        engines["d1"].docker("tag", IMAGE, "busybox")
        yield hosts.lab


@pytest.mark.parametrize("host", ["d1", "m1"])
def test_the_output_is_that_of_an_engine(lab: Lab, host: str, tmp_path: Path) -> None:
    def run(command: str) -> str:
        result = lab.run(host, "timeout", "100", "sh", "-c", f"{command} 2>&1", timeout=120)
        return result.stdout

    found = transcript(host, lab.state.require(host).address, tmp_path, run)
    if host == "d1" and "RECORD" in os.environ:
        GOLDEN.write_text(found)
    expected = GOLDEN.read_text()
    difference = "\n".join(unified_diff(expected.splitlines(), found.splitlines(), lineterm=""))
    assert not difference, difference
