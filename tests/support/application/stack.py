"""Deploys the example's own stack file, with a second file for what differs in a lab."""

from __future__ import annotations

import itertools
import json
import secrets
from typing import Any

from support.application import images
from support.application.operator import Operator
from support.application.registry import ADDRESS, PASSWORD, USER, Registry
from swarmctl.lab.processes import wait_until

NAME = "shop"
SECRET = "shop_db_password"
PROXY_PORT, MESH_PORT = 80, 8000
PATIENCE = 240

WITHOUT_IPVS = {
    "db": {"deploy": {"endpoint_mode": "dnsrr"}},
    "web": {"deploy": {"labels": {"traefik.swarm.lbswarm": "false"}}},
}
"""For a swarm of Docker's own, whose virtual addresses and routing mesh need IPVS in the kernel."""


class Stack:
    """The stack ``shop``. ``overrides`` are as for :meth:`override`."""

    def __init__(self, operator: Operator, registry: Registry, **overrides: dict) -> None:
        self.operator, self.registry = operator, registry
        self.docker = operator.docker
        self.release = "1"
        self._files = itertools.count(1)
        self.postgres = registry.publish("postgres:lab", images.postgres())
        self.overrides: dict[str, Any] = {
            "proxy": {"image": registry.publish("traefik:lab", images.traefik())},
            "db": {"image": self.postgres},
            "backup": {"image": self.postgres},
        }
        self.override(**overrides)

    def override(self, **services: dict) -> None:
        """Add settings, in the form of a stack file, to services in all later deployments."""
        _merge(self.overrides, services)

    def install(self) -> None:
        """Follow the example's README, and wait until everything runs."""
        self.log_in()
        self.docker("secret", "create", SECRET, "-", stdin=secrets.token_hex() + "\n")
        self.deploy()
        self.await_converged()

    def log_in(self) -> None:
        self.docker("login", "--username", USER, "--password-stdin", ADDRESS, stdin=PASSWORD)

    def deploy(self, release: str = "", *flags: str, **options) -> str:
        """Deploy the stack with a release of the web application, by default the last one."""
        self.release = release or self.release
        return self.docker(*self.prepare(self.release), *flags, **options)

    def prepare(self, release: str, **sections: dict) -> tuple[str, ...]:
        """Publish a release, and return the arguments of ``docker`` that deploy it."""
        image = self.registry.publish(f"shop:{release}", images.web(release))
        self.operator.variables["WEB_IMAGE"] = image
        web = {"image": image, **self.overrides.get("web", {})}
        content = {"services": {**self.overrides, "web": web}, **sections}
        file = self.operator.home / f"lab-{next(self._files)}.yml"
        file.write_text(json.dumps(content, indent=1))
        flags = ("--with-registry-auth", "--resolve-image=changed")
        return "stack", "deploy", *flags, "-c", "stack.yml", "-c", file.name, NAME

    def configure_database(self, setting: str) -> None:
        """Add a line to ``postgresql.conf``, for the next deployment."""
        with (self.operator.home / "postgresql.conf").open("a") as file:
            file.write(f"{setting}\n")

    def inspect(self, service: str) -> dict[str, Any]:
        return json.loads(self.docker("service", "inspect", f"{NAME}_{service}"))[0]

    def tasks(self, service: str = "", state: str = "") -> list[dict[str, str]]:
        """Return the rows of ``docker stack ps``, optionally of one service or in one state."""
        lines = self.docker("stack", "ps", "--no-trunc", "--format={{json .}}", NAME).splitlines()
        return [
            task
            for task in map(json.loads, lines)
            if f"{NAME}_{service}" in task["Name"] and task["CurrentState"].startswith(state)
        ]

    def node_of(self, service: str) -> str:
        return self.tasks(service, "Running")[0]["Node"]

    def running(self, service: str = "") -> set[str]:
        """Return the ids of the running tasks."""
        return {task["ID"] for task in self.tasks(service, "Running")}

    def await_converged(self) -> None:
        """Wait until the proxy, the web application and the database have all their replicas."""

        def has_converged() -> bool:
            listed = self.docker("stack", "services", "--format={{.Name}} {{.Replicas}}", NAME)
            replicas = dict(line.split()[:2] for line in listed.splitlines())
            counts = [replicas[f"{NAME}_{name}"].split("/") for name in ("proxy", "web", "db")]
            return all(running == desired != "0" for running, desired in counts)

        self.wait(has_converged, "replicas are missing")

    def await_settled(self) -> None:
        """Wait until no task starts or stops. Replica counts include tasks that are to stop."""

        def is_settled(task: dict[str, str]) -> bool:
            return (task["DesiredState"] == "Running") == task["CurrentState"].startswith("Running")

        self.wait(lambda: all(map(is_settled, self.tasks())), "a task starts or stops")

    def await_update(self, service: str, state: str = "completed") -> None:
        self.wait(
            lambda: self.inspect(service).get("UpdateStatus", {}).get("State") == state,
            f"the update of {service} is not {state}",
        )
        self.await_converged()

    def back_up(self) -> str:
        """Run the backup now, and return the id of its task once that is complete."""
        earlier = {task["ID"] for task in self.tasks("backup")}
        self.docker("service", "update", "--detach", "--force", f"{NAME}_backup")
        self.wait(lambda: self.complete_backups() - earlier, "the backup does not complete")
        return (self.complete_backups() - earlier).pop()

    def complete_backups(self) -> set[str]:
        return {task["ID"] for task in self.tasks("backup", "Complete")}

    def wait(self, condition, problem: str) -> None:
        """Wait for a condition; the error lists the tasks."""
        columns = "--format={{.Name}} {{.Node}} {{.DesiredState}} {{.CurrentState}} {{.Error}}"
        wait_until(
            condition,
            seconds=PATIENCE,
            what=lambda: f"{problem}:\n{self.docker('stack', 'ps', '--no-trunc', columns, NAME)}",
            pause=1,
        )


def _merge(settings: dict[str, Any], changes: dict[str, Any]) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            _merge(settings.setdefault(key, {}), value)
        else:
            settings[key] = value
