"""Follows the console examples of the README on a lab."""

from __future__ import annotations

import re
import shlex
from collections import deque
from functools import partial

from support.lab.releases import PROJECT
from support.waiting import eventually

README = (PROJECT / "README.md").read_text()
HOSTS = {"m1": "192.0.2.10", "w1": "192.0.2.11"}
"""The address that the README gives each host."""


def console_steps(page):
    """Return the host, the command and the shown output of each step on a page."""
    return re.findall(r"(?m)^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", page)


def comparable(output):
    """Return the words of an output, without IDs and the engine's version."""
    return re.sub(r"\b([a-z0-9]{25}|[a-z0-9]{12}|[\d.]+\+dfsg\d)\b", "*", output).split()


class Reader:
    """Types the README's console examples on a ``DockerLab``, and compares their output.

    As after the README's set-up, ``docker`` talks to the engine's own socket.
    """

    def __init__(self, hosts, page=README):
        self.hosts = hosts
        self._steps = deque(console_steps(page))
        assert len(self._steps) == page.count("$ ") > 0
        state = hosts.lab.state
        self._placeholders = {shown: state.require(host).address for host, shown in HOSTS.items()}
        self._is_network_late = False

    def fill_in(self, text):
        """Replace the page's addresses and its token with the lab's."""
        for placeholder, value in self._placeholders.items():
            text = text.replace(placeholder, value)
        return text

    def follow(self, *, until=None):
        """Type the remaining commands, but stop before one that begins with ``until``."""
        while self._steps and not (until and self._steps[0][1].startswith(until)):
            self._type(*self._steps.popleft())

    def _type(self, host, command, shown):
        program, *words = shlex.split(self.fill_in(command))
        if program == "docker":
            run = partial(self.hosts.engines[host].attempt, timeout=300)
            if self._is_network_late:  # only on an overloaded machine
                eventually(partial(run, "network", "inspect", "blue"), _succeeded, seconds=300)
            result = run(*words)
        else:
            result = self.hosts.lab.run(host, program, *words, timeout=300)
        assert _succeeded(result), f"{command}: {result.stderr}"
        self._is_network_late |= "may not have reached" in result.stderr
        if token := re.search(r"SWMTKN-1-\S+", result.stdout):
            self._placeholders["SWMTKN-1-..."] = token[0]
        if shown:
            assert comparable(result.stdout) == comparable(self.fill_in(shown)), command


def connect_two_hosts(hosts):
    """Form the README's cluster, and connect two containers over its encrypted network."""
    Reader(hosts).follow()


def _succeeded(result):
    return result.returncode == 0
