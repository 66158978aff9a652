"""Follows the console examples of the README on a lab."""

from __future__ import annotations

import re
import shlex
from functools import partial

from support.lab.releases import PROJECT
from support.waiting import eventually

README = (PROJECT / "README.md").read_text()


def console_steps(page):
    """Return the host, the command and the shown output of each step on a page."""
    return re.findall(r"(?m)^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", page)


def comparable(output):
    """Return the words of an output, without IDs and the engine's version."""
    return re.sub(r"\b([a-z0-9]{25}|[a-z0-9]{12}|[\d.]+\+dfsg\d)\b", "*", output).split()


def connect_two_hosts(hosts, page=README):
    """Type the README's commands on the hosts of a ``DockerLab``, and compare their output."""
    lab = hosts.lab
    placeholders = {"192.0.2.10": lab.state.require("m1").address}

    def filled_in(text):
        for placeholder, value in placeholders.items():
            text = text.replace(placeholder, value)
        return text

    steps = console_steps(page)
    assert len(steps) == page.count("$ ") > 0
    is_network_late = False
    for host, command, shown in steps:
        program, *words = shlex.split(filled_in(command))
        if program == "docker":
            run = partial(hosts.engines[host].attempt, timeout=300)
            if is_network_late:  # only on an overloaded machine
                eventually(partial(run, "network", "inspect", "blue"), _succeeded, seconds=300)
            result = run(*words)
        else:
            result = lab.run(host, program, *words, timeout=300)
        assert _succeeded(result), f"{command}: {result.stderr}"
        is_network_late |= "may not have reached" in result.stderr
        token = re.search(r"SWMTKN-1-\S+", result.stdout)
        if token:
            placeholders["SWMTKN-1-..."] = token[0]
        if shown:
            assert comparable(result.stdout) == comparable(filled_in(shown)), command


def _succeeded(result):
    return result.returncode == 0
