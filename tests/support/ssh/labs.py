"""A lab whose manager runs ``sshd``, and laptops for it.

::

    with ssh_lab("name") as office:
        laptop = office.add_laptop()
        laptop.write("shop/compose.yaml", text)
        laptop.run("cd shop; swarm deploy")
        office.login.run("swarm stack ls")  # the same user, on the manager itself
"""

from __future__ import annotations

import itertools
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.docker.docker_clients import DockerLab, docker_lab
from support.ssh.machines import SOCKET_GROUP, Account, Machine, User
from support.waiting import eventually
from swarm.contract import SWARM_CONFIG, SWARM_HOST
from swarmctl.lab.faults import Partition

MANAGER = "m1"
LOGIN, OUTSIDER = "www-data", "nobody"
"""Logins inside and outside the group ``swarm``. The daemon knows only this machine's accounts."""
BARE_PORT = 2222
"""A second port of ``sshd``, on which logins have no ``swarm`` in their PATH."""


class Office:
    """The hosts of a lab, with ``sshd`` on port 22 of ``m1``.

    Attributes:
        login: ``LOGIN``, at the manager's own console. Its engine sees that home directory.
        outsider: likewise ``OUTSIDER``.
    """

    def __init__(self, hosts: DockerLab, cleanup: ExitStack) -> None:
        self.hosts, self.lab = hosts, hosts.lab
        self._cleanup = cleanup
        self._numbers = itertools.count(1)
        state = self.lab.state
        homes = state.state_root / MANAGER / "home"
        accounts = [
            Account(LOGIN, 33, homes / LOGIN, in_swarm_group=True),
            Account(OUTSIDER, 65534, homes / OUTSIDER),
        ]
        self._server = Machine(self.lab, MANAGER, accounts, ["/run"], [state.run_root])
        cleanup.callback(self._server.close)
        self._folder = self._server.folder
        (self._folder / "tmp").mkdir()
        (self._folder / "tmp").chmod(0o1777)
        of_host = self.lab.argv(MANAGER, ())[1]
        variables = {name: of_host[name] for name in (SWARM_HOST, SWARM_CONFIG, "DOCKER_HOST")}
        variables["TMPDIR"] = str(self._folder / "tmp")
        self.login, self.outsider = (User(self._server, each, variables) for each in accounts)
        self._start_sshd(variables | {"PATH": self._server.path})

    def _start_sshd(self, variables: dict[str, str]) -> None:
        folder = self._folder
        for name in ("host-key", "user-key"):
            keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name]
            subprocess.run(keygen, check=True)
        settings = [
            f"HostKey {folder}/host-key",
            f"AuthorizedKeysFile {folder}/user-key.pub",
            "StrictModes no",
            "PasswordAuthentication no",
            "KbdInteractiveAuthentication no",
            "DisableForwarding yes",
            "PidFile none",
            "SetEnv " + " ".join(f"{name}={value}" for name, value in variables.items()),
            "Port 22",
            f"Port {BARE_PORT}",
            f"Match LocalPort {BARE_PORT}",
            "SetEnv PATH=/nonexistent",
        ]
        (folder / "sshd_config").write_text("\n".join(settings))
        self._server.file("/run/sshd").mkdir(mode=0o755)
        sshd = [shutil.which("sshd"), "-De", "-f", f"{folder}/sshd_config"]
        with (folder / "log").open("ab") as log:
            process = subprocess.Popen(
                self._server.within(*sshd), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        eventually(self.sshd_log, lambda log: "Server listening" in log)

    def sshd_log(self) -> str:
        return (self._folder / "log").read_text()

    def count_logins(self) -> int:
        """Return how often someone has authenticated so far."""
        return self.sshd_log().count("Accepted publickey")

    def add_laptop(self, name: str = "alice") -> User:
        """Return a user on a new host without an engine, whose ``SWARM_HOST`` is the manager.

        The laptop sees no socket or file of the other hosts, and they see none of its own.
        """
        number = next(self._numbers)
        host = self.lab.add_bare(f"pc{number}").name
        account = Account(name, 61000 + number, Path("/home", name))
        hidden = ["/run", "/tmp", "/home", self.lab.state.state_root.parent]
        machine = Machine(self.lab, host, [account], hidden)
        self._cleanup.callback(machine.close)
        user = User(machine, account, {SWARM_HOST: f"ssh://{LOGIN}@{MANAGER}"})
        host_key = (self._folder / "host-key.pub").read_text()
        user.write(".ssh/known_hosts", f"{MANAGER} {host_key}")
        user.write(".ssh/id_ed25519", (self._folder / "user-key").read_text())
        (user.home / ".ssh/id_ed25519").chmod(0o600)
        return user

    def reset_connections(self, laptop: User) -> None:
        """End a laptop's connections to ``sshd`` with a TCP reset, which both sides notice."""
        kill = ("ss", "--kill", "--tcp", "--no-header", "dport = :22")
        assert self.lab.run(laptop.machine.host, *kill).stdout, "there is no connection"

    @contextmanager
    def unplugged(self, laptop: User) -> Iterator[None]:
        """Silently drop all packets between a laptop and the manager."""
        ends = (laptop.machine.host,), (MANAGER,)
        self.lab.set_faults([Partition(sources=a, targets=b) for a, b in (ends, ends[::-1])])
        try:
            yield
        finally:
            self.lab.set_faults([])


@contextmanager
def ssh_lab(purpose: str, *workers: str) -> Iterator[Office]:
    """Provide a swarm with the manager ``m1``. Its engines have the image ``busybox``."""
    settings = f'socket-group = "{SOCKET_GROUP}"\n'
    with docker_lab(purpose, MANAGER, *workers, settings=settings) as hosts, ExitStack() as cleanup:
        hosts.form(MANAGER, *workers)
        yield Office(hosts, cleanup)
