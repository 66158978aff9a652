"""Names the person who runs a command, for releases, locks and the audit log."""

from __future__ import annotations

import getpass
import os

from swarm.ssh.address import is_remote


def user_name(host: str | None = None) -> str:
    """Return the name of the person who runs this command against the daemon at ``host``.

    A team may share its login on a server, so over SSH, the name also has this machine's login and
    address: ``deploy (alice@192.0.2.7)``.
    """
    if is_remote(host):
        from swarm.ssh.session import session_of  # slow to import

        if session := session_of(host):
            here = "@".join(filter(None, (_login(), session.client_address)))
            return f"{session.user} ({here})"
    return _login()


def _login() -> str:
    """Return the login on this machine. Under sudo, that is the one that has called it."""
    try:
        login = (os.getuid() == 0 and os.environ.get("SUDO_USER")) or getpass.getuser()
    except (KeyError, OSError):  # The user has no entry in the password database.
        return f"user {os.getuid()}"
    return login.encode(errors="replace").decode()
