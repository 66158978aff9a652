"""Deploys the example from its source with ``swarm deploy``, as an ordinary user."""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from support.application import images
from support.application.installation import Installation, site_on
from support.application.operator import NOBODY
from support.application.stack import SECRET
from support.harness.hangup import default_hangup_for_children
from support.lab.labs import clean_lab
from swarmctl.lab.engine import DockerEngine, destroy_engines, start_engines

_SWARM_GROUP = "staff"
"""Stands for the group ``swarm``, which only the packages create."""


class Project:
    """The operator's copy of the example. Only the public images come from the lab's registry."""

    def __init__(self, site: Installation, engines: dict[str, DockerEngine]) -> None:
        self.site = site
        self.engines = engines
        self.directory = site.stack.operator.home
        self._manager = "m1"
        self._user = [f"--reuid={NOBODY}", f"--regid={NOBODY}", f"--groups={_SWARM_GROUP}"]
        shutil.copy(shutil.which("docker-compose"), self.directory)
        if self.attempt("--help").returncode:  # the checkout is in root's home
            self._user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]

    def prepare(self) -> None:
        """Create the database's secret, and give the manager the Dockerfile's base image."""
        stack = self.site.stack
        stack.log_in()
        self.swarm("secret", "create", SECRET, "-", stdin=secrets.token_hex())
        base = stack.registry.publish("python:lab", images.python())
        stack.docker("pull", base)
        stack.docker("tag", base, images.web_dockerfile()["FROM"])

    def move_to(self, manager: str) -> None:
        """Run all later commands on another manager."""
        self._manager = manager
        self.site.stack.operator.socket = self.site.socket(manager)

    def replace(self, file: str, old: str, new: str) -> None:
        path = self.directory / file
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def append(self, file: str, line: str) -> None:
        with (self.directory / file).open("a") as stream:
            stream.write(f"{line}\n")

    def deploy(self, *flags: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Deploy with the stack's overrides, and check the exit status."""
        overrides = json.dumps({"services": self.site.stack.overrides})
        (self.directory / "compose.override.yaml").write_text(overrides)
        result = self.attempt("deploy", "--with-registry-auth", *flags)
        sys.stdout.write(result.stdout + result.stderr)  # pytest shows it after a failure
        assert result.returncode == status
        return result

    def query(self, statement: str) -> str:
        return self.swarm("service", "exec", "shop_db", "psql", "-Ushop", "-Atc", statement)

    def swarm(self, *words: str, stdin: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        result = self.attempt(*words, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def attempt(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        home = self.directory
        command = [
            "setpriv", *self._user,
            "env", f"--chdir={home}", "--unset=DOCKER_HOST", f"HOME={home}", f"PATH={home}",
            sys.executable, "-P", "-c", "from swarmctl.cli.main import main; main()", *words,
        ]  # fmt: skip
        return self.site.lab.run(self._manager, *command, timeout=900, stdin=stdin)


@contextmanager
def project_on(*members: str, spare: tuple[str, ...] = ()) -> Iterator[Project]:
    """Provide a project that is ready to deploy on ``m1``. The ``spare`` hosts have not joined."""
    hosts = (*members, *spare)
    with default_hangup_for_children(), clean_lab("src") as lab:
        for host in hosts:
            lab.state.config(host).parent.mkdir(parents=True, exist_ok=True)
            lab.state.config(host).write_text(f'socket-group = "{_SWARM_GROUP}"\n')
        lab.build(hosts)
        engines = start_engines(lab, hosts)
        try:
            lab.form(members)
            with site_on(lab) as site:
                site.client.targets = [site.proxy(host) for host in members]
                project = Project(site, engines)
                project.prepare()
                yield project
        finally:
            destroy_engines(engines.values())
