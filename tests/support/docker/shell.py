"""Runs commands as a user types them."""

from __future__ import annotations

import json


class Shell:
    """Runs shell commands on the manager, in a project's directory."""

    def __init__(self, hosts, directory):
        self.hosts = hosts
        self.directory = directory

    def __call__(self, command, status=0):
        script = f"cd {self.directory} && exec 2>&1 && {command}"
        result = self.hosts.lab.run("m1", "bash", "-c", script, timeout=240)
        print(f"$ {command}\n{result.stdout}")  # noqa: T201
        assert result.returncode == status, result.stdout
        return result.stdout

    def releases(self, *fields):
        rows = map(json.loads, self("swarm compose releases --format json").splitlines())
        return [tuple(row[field] for field in fields) for row in rows]

    def services(self, project):
        return self(f"docker stack services --format '{{{{.Name}}}}' {project}").split()
