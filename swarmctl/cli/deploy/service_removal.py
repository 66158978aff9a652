"""Removes a project's service, but keeps the restrictions that commands have set on it."""

from __future__ import annotations

import contextlib

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations, EndpointSpec
from swarm.docker.convert import from_json, to_json
from swarm.errors import NotFoundError
from swarmctl.cli.api import Api, path
from swarmctl.deploy.restriction_record import record_name, record_spec


def remove_service(api: Api, service_id: str) -> None:
    """Record a service's restrictions for its next deployment, and remove it, unless it is gone."""
    with contextlib.suppress(NotFoundError):
        stored = api.get(path("services", service_id))["Spec"]
        spec = ServiceSpec(
            annotations=Annotations(name=stored["Name"], labels=stored.get("Labels")),
            endpoint=from_json(EndpointSpec, stored.get("EndpointSpec") or {}),
        )
        remove_record(api, stored["Name"])
        if record := record_spec(spec):
            api.call("POST", path("configs", "create"), to_json(record))
        api.call("DELETE", path("services", service_id))


def remove_record(api: Api, service: str) -> None:
    """Remove the config with a service's restrictions, if there is one."""
    with contextlib.suppress(NotFoundError):
        api.call("DELETE", path("configs", record_name(service).name))
