"""Limits rollbacks to a stack's last deployment, and warns if one goes further than Docker's."""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit import objects_pb2 as pb
from swarm.api.overswarm.v1.rollouts_pb2 import SupersedeRollbackTargetsRequest
from swarm.contract import USER_AGENT
from swarm.settings.policy import STACK_LABEL
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.upstream.deployments import Deployer

_UNCHANGED: Final = (pb.ROLLBACK_TARGET_REPEATED, pb.ROLLBACK_TARGET_SUPERSEDED)


def note_network_list(call: Call, stack: str) -> None:
    """Record that a client has listed a stack's networks, as ``docker stack deploy`` does first."""
    deployer = _deployer(call, stack)
    if deployer is not None and deployer.announces:
        call.daemon.deployments.announce(deployer)


def note_removal(call: Call, service: pb.Service) -> None:
    """Record that a service was removed, perhaps by a deployment that prunes its stack."""
    if deployer := _deployer(call, _stack_of(service)):
        call.daemon.deployments.note_removal(deployer)


async def note_submission(call: Call, service: pb.Service) -> list[str]:
    """Record a created or updated service, and tell the managers what its deployment left alone.

    The request has succeeded by now, so a failure is returned as a warning.
    """
    deployer = _deployer(call, _stack_of(service))
    if deployer is None:
        return []
    is_changed = service.rollback_target not in _UNCHANGED
    version = service.meta.version.index
    versions = call.daemon.deployments.add(deployer, service.id, version, is_changed=is_changed)
    if versions:
        request = SupersedeRollbackTargetsRequest(versions=versions)
        try:
            await call.daemon.rollouts.SupersedeRollbackTargets(request)
        except RefusedError as error:
            risk = f"rolling back an unchanged service of {deployer.stack} may undo an older change"
            return [f"{risk}, because the managers did not record this deployment: {error}"]
    return []


def rollback_warnings(call: Call, before: pb.Service, after: pb.Service) -> list[str]:
    """Warn if a rollback has restored an older spec than Docker's would.

    The ``swarm`` command also learns why a rollback has changed nothing. Docker does not say that.
    """
    name = before.spec.annotations.name
    if after.spec == before.spec:
        is_superseded = before.rollback_target == pb.ROLLBACK_TARGET_SUPERSEDED
        if is_superseded and call.exchange.head.header("User-Agent") == USER_AGENT:
            cause = "the last deployment of its stack did not change it"
            return [f"{name} keeps its spec, because {cause}: deploy the version that you want"]
        return []
    if before.rollback_target == pb.ROLLBACK_TARGET_LAST_UPDATE:
        return []
    if before.rollback_target in _UNCHANGED:
        difference = (
            f"the last update of {name} changed nothing, so this rollback undoes the change before"
            " it, where Docker Swarm would keep the current spec"
        )
    else:
        difference = (
            f"{name} was last changed during an unfinished update, so this rollback undoes that"
            " update, where Docker Swarm would undo only the last change"
        )
    return [f"{difference}; if you did not want that, roll back again"]


def _stack_of(service: pb.Service) -> str:
    return service.spec.annotations.labels.get(STACK_LABEL, "")


def _deployer(call: Call, stack: str) -> Deployer | None:
    """Identify the sender of a request that may be part of a stack's deployment.

    ``service update`` sends ``registryAuthFrom``, and ``swarm deploy`` tells the managers itself.
    """
    user_agent = call.exchange.head.header("User-Agent")
    if not stack or user_agent == USER_AGENT or "registryAuthFrom" in call.query:
        return None
    return Deployer(stack, user_agent, announces=call.from_docker_command)
