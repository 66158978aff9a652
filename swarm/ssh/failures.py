"""Explains why ``ssh`` has ended before the server's greeting.

ssh has one exit status for all its own errors, so only its messages tell them apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from swarm.ssh.address import Address
from swarm.ssh.protocol import SERVER_COMMAND

FIRST_RELEASE: Final = "0.13.0"
"""The first release that serves commands over SSH."""

_SSH_ERROR: Final = 255
_NOT_FOUND: Final = 127
_SHOWN_LINES: Final = 3


def explain(address: Address, status: int, lines: Sequence[str]) -> str:
    """Return one sentence with a remedy, given ssh's exit status and what it has printed."""
    output = "\n".join(lines)
    host, login = address.host, address.login_command()
    details = " ".join(lines[-_SHOWN_LINES:]).rstrip(".") or f"ssh has the exit status {status}"
    if status == _SSH_ERROR and "HOST IDENTIFICATION HAS CHANGED" in output:
        return (
            f"the host key of {host} has changed, so it may be another machine: run '{login}' for"
            " the details"
        )
    if status == _SSH_ERROR and "Host key verification failed" in output:
        return (
            f"the host key of {host} is not known: run '{login}' once and check its fingerprint, or"
            " add the key to ~/.ssh/known_hosts"
        )
    if status == _SSH_ERROR and (
        "Permission denied (" in output or "authentication fail" in output
    ):
        return (
            f"{host} has refused the login ({details}): check the user's name and your key with"
            f" '{login}'"
        )
    if status == _SSH_ERROR:
        return f"cannot connect to {host} ({details}): check the address with '{login}'"
    if status == _NOT_FOUND:
        return (
            f"{host} has no 'swarm' command: install Overswarm there, or add it to the PATH that"
            f" '{login} swarm --version' uses"
        )
    if "No such command" in output and SERVER_COMMAND in output:
        return f"Overswarm on {host} is too old for SSH: upgrade it to {FIRST_RELEASE} or later"
    return (
        f"'swarm' has not started on {host} ({details}): check that '{login} swarm --version' works"
    )
