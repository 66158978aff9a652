"""Fills new, shared volumes with their images' files; see :mod:`swarmctl.deploy.seeding`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from swarm.docker.convert import to_json
from swarm.errors import PreconditionError, SwarmError
from swarmctl.cli.api import Api, path
from swarmctl.deploy.seeding import Seed


def seed_volumes(api: Api, seeds: Iterable[Seed], local_image: Callable[[str], str]) -> None:
    """Create and remove a container for each seed, without starting it.

    ``local_image`` returns the name of a service's image in this node's engine, given its key.

    Raises:
        PreconditionError: a volume cannot be filled.
    """
    for seed in seeds:
        try:
            _seed(api, seed, local_image(seed.service.key))
        except SwarmError as error:
            reason = f"it cannot be filled in advance ({error})"
            raise PreconditionError(seed.refusal(reason)) from error


def _seed(api: Api, seed: Seed, image: str) -> None:
    mount = to_json(seed.mount)
    if "{{" in str(mount.values()):
        raise PreconditionError("its settings have placeholders")
    options = seed.mount.volume_options
    # Podman would ignore these settings in the container's mount.
    volume = {
        "Name": seed.mount.source,
        "Driver": options.driver_config.name,
        "DriverOpts": dict(options.driver_config.options),
        "Labels": dict(options.labels),
    }
    api.call("POST", "/volumes/create", volume)
    request = {
        "Image": image,
        "Entrypoint": ["true"],
        "HostConfig": {"NetworkMode": "none", "Mounts": [mount]},
    }
    container = api.call("POST", "/containers/create", request)["Id"]
    api.call("DELETE", path("containers", container, v=1))
