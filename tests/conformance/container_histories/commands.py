"""Carries out the steps that concern only one history."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import subprocess

from conformance import api
from conformance.container_histories.model import ENGINE, Action, Step
from conformance.container_histories.testbed import RECOVERY_SECONDS, Testbed
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

PREFIX_LENGTH = 6
CRASHES = 7
"""Number of crashes after which dockerd waits over six seconds before the next start."""


class Commands:
    """The user of one history.

    Attributes:
        ids: the latest ID of each network that the history has created.
    """

    def __init__(self, testbed: Testbed) -> None:
        self.ids: dict[str, str] = {}
        self._testbed = testbed
        self._creations: dict[str, Step] = {}

    def carry_out(self, step: Step) -> None:
        """Run a step's command once, and raise ``RefusedError`` if it fails."""
        path = self._testbed.sockets[step.host, step.socket]
        post = functools.partial(api.request, path, "POST")
        network, container = self._expand(step.network), f"containers/{step.container}"
        if step.socket == ENGINE:
            self._await_new_networks(step, path)
        match step.action:
            case Action.CREATE_NETWORK:
                self.ids[network] = post("networks/create", {"Name": network, **step.body})["Id"]
            case Action.REMOVE_NETWORK:
                api.request(path, "DELETE", f"networks/{network}")
            case Action.CONNECT:
                body = {"Container": step.container, "EndpointConfig": step.body}
                post(f"networks/{network}/connect", body)
            case Action.DISCONNECT:
                post(f"networks/{network}/disconnect", {"Container": step.container, **step.body})
            case Action.CREATE:
                self._creations[step.container] = step
                post(f"containers/create?name={step.container}", self._container_spec(step))
            case Action.START | Action.START_ON_NEW_NETWORK:
                post(f"{container}/start")
            case Action.STOP | Action.RESTART:
                post(f"{container}/{step.action}")
            case Action.RENAME:
                post(f"{container}/rename?name={step.body['name']}")
            case Action.REMOVE:
                api.request(path, "DELETE", f"{container}?force=1")
            case Action.COMPOSE:
                _compose(path, **step.body)
            case Action.AWAIT_BACKOFF:
                self._await_backoff(step)
            case Action.END_CRASHES:
                (self._testbed.folder / step.container).touch()
            case _:
                raise ValueError(f"'{step.action}' concerns a whole host")

    def recreate(self, container: str) -> None:
        creation = self._creations[container]
        with contextlib.suppress(api.RefusedError):  # It may be gone.
            self.carry_out(Step(Action.REMOVE, creation.host, container=container))
        self.carry_out(creation)

    def _expand(self, reference: str) -> str:
        if match := re.fullmatch(r"<(id|prefix):(.*)>", reference):
            network_id = self.ids[match[2]]
            return network_id if match[1] == "id" else network_id[:PREFIX_LENGTH]
        return reference

    def _await_new_networks(self, step: Step, path: str) -> None:
        """Wait until the engine has the networks that a step names, which takes a moment."""
        named = {step.network, *step.body.get("endpoints", ())}
        named.update(step.body.get("project", {}).get("networks", ()))
        if wanted := named & self.ids.keys():
            wait_until(
                lambda: wanted <= {network["Name"] for network in api.get(path, "networks")},
                seconds=RECOVERY_SECONDS,
                what=f"the engine does not get {wanted}",
            )

    def _await_backoff(self, step: Step) -> None:
        def has_paused() -> bool:
            path = self._testbed.sockets[step.host, ENGINE]
            container = api.get(path, f"containers/{step.container}/json")
            return container["RestartCount"] >= CRASHES or not container["State"]["Running"]

        wait_until(has_paused, seconds=RECOVERY_SECONDS, what="the container does not restart")

    def _container_spec(self, step: Step) -> dict:
        endpoints = step.body["endpoints"]
        host = {
            "NetworkMode": next(iter(endpoints)),
            "RestartPolicy": {"Name": step.body["policy"]},
        }
        spec = {
            "Image": IMAGE,
            "Cmd": ["httpd", "-f", "-h", "/etc"],
            "StopSignal": "KILL",
            "Hostname": step.body.get("hostname", ""),
            "HostConfig": host,
            "NetworkingConfig": {"EndpointsConfig": endpoints},
        }
        if "port" in step.body:
            spec["ExposedPorts"] = {"80/tcp": {}}
            host["PortBindings"] = {"80/tcp": [{"HostPort": str(step.body["port"])}]}
        if "crashes" in step.body:
            host["Binds"] = [f"{self._testbed.folder}:/flags:ro"]
            spec["Entrypoint"] = ["sh", "-c", f'[ -e /flags/{step.container} ] && exec "$@"', "sh"]
        return spec


def _compose(path: str, verb: str, project: dict) -> None:
    result = subprocess.run(
        ["docker-compose", "--file", "-", *verb.split()],
        input=json.dumps(project),
        env=os.environ | {"DOCKER_HOST": f"unix://{path}"},
        capture_output=True,
        text=True,
        timeout=api.REQUEST_TIMEOUT,
        check=False,
    )
    if result.returncode:
        raise api.RefusedError(result.returncode, result.stderr.strip().rpartition("\n")[2])
