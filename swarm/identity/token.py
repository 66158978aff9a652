"""Join tokens, as users pass them to ``swarm join``.

``SWMTKN-1-<digest>-<secret>``, or ``SWMTKN-2-<0|1>-<digest>-<secret>`` in clusters that require
FIPS mode. The digest identifies the cluster's root certificate, so that a joining node can fetch
the root over an unverified connection. The secret authorizes the node to join as a worker or as a
manager.

Source: SwarmKit ``ca/config.go``; digest and lengths were checked with Docker engines.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.identity.ids import base36
from swarm.util.text import unwrap

DIGEST_LENGTH: Final = 50
SECRET_LENGTH: Final = 25
_FORMAT: Final = re.compile(
    r"SWMTKN-(?:1|2-(?P<fips>[01]))-(?P<digest>[0-9a-z]{50})-(?P<secret>[0-9a-z]{25})"
)


class TokenError(InvalidArgumentError):
    """The text is not a join token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """A parsed join token.

    ``digest`` and ``secret`` are in base 36. Only version 2 has the FIPS flag.
    """

    version: int = 1
    fips: bool = False
    digest: str
    secret: str = field(repr=False)

    def __str__(self) -> str:
        head = "SWMTKN-1" if self.version == 1 else f"SWMTKN-2-{int(self.fips)}"
        return f"{head}-{self.digest}-{self.secret}"

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Parse a token; quotes, white space and invisible characters are ignored.

        Raises:
            TokenError: the text is not a join token.
        """
        match = _FORMAT.fullmatch(unwrap(text))
        if match is None or int(match["digest"], 36) >= 1 << 256:
            raise TokenError(
                "invalid join token: it must have the form SWMTKN-1-DIGEST-SECRET, "
                f"with {DIGEST_LENGTH} and {SECRET_LENGTH} characters; was it cut off?"
            )
        fips, digest, secret = match.groups()
        return cls(version=2 if fips else 1, fips=fips == "1", digest=digest, secret=secret)


def root_digest(root_pem: bytes) -> str:
    """Return the digest of a root certificate: SHA-256 of its exact PEM bytes, in base 36."""
    return base36(int.from_bytes(hashlib.sha256(root_pem).digest(), "big"), DIGEST_LENGTH)


def new_token(
    root_pem: bytes, entropy: Callable[[int], bytes] = secrets.token_bytes, *, fips: bool = False
) -> JoinToken:
    return JoinToken(
        version=2 if fips else 1,
        fips=fips,
        digest=root_digest(root_pem),
        secret=base36(int.from_bytes(entropy(16), "big"), SECRET_LENGTH),
    )


def matches_root(token: JoinToken, root_pem: bytes) -> bool:
    return hmac.compare_digest(token.digest, root_digest(root_pem))
