"""References to swarm images: ``overswarm.invalid/NAME:ARCHITECTURE@sha256:DIGEST``.

The digest is that of the image's config, which lists the digests of the layers. It is the only
identifier that all image stores agree on. RFC 6761 reserves the domain, so no registry can have it.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from swarm.errors import InvalidArgumentError

PREFIX: Final = "overswarm.invalid/"

IMAGES_LABEL: Final = "overswarm.images"
"""Engine label with the architecture of the swarm images that a node can fetch and run."""

DISCARD_LABEL: Final = "overswarm.discard-images"
"""Node label that forces a manager's demotion although it has the only copy of an image in use."""

CONSTRAINT_PREFIX: Final = f"engine.labels.{IMAGES_LABEL}=="

RETENTION_SECONDS: Final = 24 * 3600
"""How long managers keep an image that no service uses."""

MAX_NAME: Final = 200

DIGEST: Final = re.compile(r"[0-9a-f]{64}")
ARCHITECTURE: Final = re.compile(r"[a-z0-9]{1,32}")
_PART: Final = r"[a-z0-9]++(?:(?:\.|__?|-++)[a-z0-9]++)*+"
_NAME: Final = re.compile(rf"{_PART}(?:/{_PART})*+")
_REPOSITORY: Final = rf"{re.escape(PREFIX)}({_NAME.pattern})"
_REFERENCE: Final = re.compile(rf"{_REPOSITORY}:({ARCHITECTURE.pattern})@sha256:({DIGEST.pattern})")
_LOCAL_TAG: Final = re.compile(rf"{_REPOSITORY}:{DIGEST.pattern}")

_ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "armv6l": "arm",
    "armv7l": "arm",
    "i686": "386",
    "loongarch64": "loong64",
}


class Reference(NamedTuple):
    """The name, architecture and hexadecimal digest of a swarm image."""

    name: str
    architecture: str
    digest: str

    def __str__(self) -> str:
        return f"{PREFIX}{self.name}:{self.architecture}@sha256:{self.digest}"

    @property
    def local_tag(self) -> str:
        """The image's name in an engine. Engines accept a digest only for a pulled image."""
        return f"{PREFIX}{self.name}:{self.digest}"


def is_swarm_image(image: str) -> bool:
    """Return whether an image comes from the managers, even if its reference is malformed."""
    return image.startswith(PREFIX)


def is_local_tag(tag: str) -> bool:
    """Return whether a tag in an engine has the form of :attr:`Reference.local_tag`."""
    return _LOCAL_TAG.fullmatch(tag) is not None


def match(image: str) -> Reference | None:
    """Parse a reference to a swarm image. Return None for any other string."""
    parts = _REFERENCE.fullmatch(image)
    return None if parts is None else Reference(*parts.groups())


def parse(image: str) -> Reference:
    """Parse a reference to a swarm image, or raise InvalidArgumentError."""
    reference = match(image)
    if reference is None:
        raise InvalidArgumentError(
            f"{image[:512]!r} is not a complete reference to an image on the managers:"
            " use one that 'swarm image ls --quiet' prints"
        )
    return reference


def repository_of(image: str) -> str:
    """Return an image's name without its registry, tag and digest."""
    name = image.partition("@")[0]
    first, slash, rest = name.partition("/")
    if slash and ("." in first or ":" in first or first == "localhost"):
        name = rest
    return name.partition(":")[0].removeprefix("library/")


def check_name(name: str) -> None:
    """Raise InvalidArgumentError unless ``name`` can be the name in a reference."""
    if len(name) > MAX_NAME or not _NAME.fullmatch(name):
        raise InvalidArgumentError(
            f"{name[:256]!r} is not a valid image name: use up to {MAX_NAME} lowercase letters,"
            " digits and separators, without a tag"
        )


def architecture_of(machine: str) -> str:
    """Convert the output of ``uname -m`` to the name that images use, such as ``amd64``."""
    return _ARCHITECTURES.get(machine, machine)
