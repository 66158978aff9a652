"""Makes this node a cluster member, by creating, restoring or joining a cluster.

All error messages are user-facing. An attempt that fails leaves no file, process or kernel object
behind.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple

import structlog

from agent.engines.cni.files import RuntimeFiles
from agent.linux.nftables_version import version_problem
from agent.member import backup, departure, live_swarm, recovery
from agent.member import join as joining
from agent.member.address import Addresses
from agent.member.addressing import choose_addresses, move, with_addresses
from agent.member.certificate import is_manager, load_credentials
from agent.member.default_address import choose_first_addresses
from agent.member.manager import init_config, join_config, restore_config
from agent.member.member import Member
from agent.member.settings import AddressOptions, InitOptions, JoinOptions, RestoreOptions
from agent.member.state import MemberInfo
from swarm.contract import GOSSIP_PORT, MANAGER_PORT
from swarm.errors import DeadlineError, InvariantError, PreconditionError, SwarmError
from swarm.identity.certs import Credentials, Role
from swarm.identity.unlock import format_unlock_key
from swarm.model import Peer
from swarm.util.disk import on_disk

ACCEPT_TIMEOUT: Final = 60.0
"""Timeout from receiving a certificate to the first session, in seconds."""

START_TIMEOUT: Final = 240.0
"""Timeout for starting the manager, and again for starting networks and gossip, in seconds.

It is generous because a timeout undoes everything, and another attempt would be just as slow. All
steps together must fit into the clients' ``JOIN_TIMEOUT``.
"""

# The text that dockerd uses.
ALREADY_MEMBER: Final = (
    'This node is already part of a swarm. Use "swarm leave" to leave this swarm '
    "and join another one."
)

DEFAULT_LISTEN: Final = f"0.0.0.0:{MANAGER_PORT}"
"""The default listen address. Clients send it even if the user did not specify one."""

log = structlog.get_logger(component="member")


class InitResult(NamedTuple):
    """The result of ``init``. The unlock key is empty unless the options enable autolock."""

    info: MemberInfo
    unlock_key: str
    warnings: Sequence[str] = ()


async def init(member: Member, options: InitOptions) -> InitResult:
    """Create a cluster with this node as its manager, or recover the cluster of this manager."""
    async with member.changing:
        if options.force_new_cluster and member.info is not None:
            info = await _force_new_cluster(member, options)
            warnings = await recovery.apply_options(member.manager_client, info.node_id, options)
            return InitResult(info, await _unlock_key(member, options), warnings)
        if member.info is not None:
            raise PreconditionError(ALREADY_MEMBER)
        _refuse_during_migration(member)
        options.cluster.check()
        addresses, warnings = await choose_first_addresses(options, member.settings.engine)
        async with _all_or_nothing(member):
            # The host has no route to a Podman network that has no running container.
            local = await on_disk(RuntimeFiles(member.settings.run_dir).local_subnets)
            config = init_config(options, addresses, [subnet.cidr for subnet in local])
            await member.state_dir.save_manager_config(config)
            await member.role.start_manager().ready(START_TIMEOUT)
            if options.spec:
                await member.manager_client.apply_settings(options.spec)
            info = await _enter_as_manager(member, addresses)
            return InitResult(info, await _unlock_key(member, options), warnings)


async def _unlock_key(member: Member, options: InitOptions) -> str:
    key = await member.manager_client.unlock_key() if options.cluster.autolock else b""
    return format_unlock_key(key) if key else ""


async def restore(
    member: Member, options: RestoreOptions, sealed: bytes, passphrase: str, *, state: bytes = b""
) -> MemberInfo:
    """Restore a cluster with this node as its only manager.

    The source is the encrypted backup ``sealed``, or the compressed ``state`` of a migration.
    """
    async with member.changing:
        if member.info is not None:
            raise PreconditionError(ALREADY_MEMBER)
        is_migration = bool(state)
        if is_migration:
            state = await asyncio.to_thread(backup.inflate, state)
        else:
            _refuse_during_migration(member)
            state = await asyncio.to_thread(backup.unseal, sealed, passphrase)
            await live_swarm.refuse_if_running(await asyncio.to_thread(backup.try_restore, state))
        addresses, _ = await choose_first_addresses(options, member.settings.engine)
        async with _all_or_nothing(member):
            await member.state_dir.save_backup(state)
            await member.state_dir.save_manager_config(restore_config(options, addresses))
            await member.role.start_manager().ready(max(START_TIMEOUT, member.min_timeout))
            if is_migration:  # The nodes of a backup get a notice instead, and may stay away.
                nodes = await member.manager_client.node_addresses()
                member.run_dir.save_members((address, GOSSIP_PORT) for address in nodes)
            return await _enter_as_manager(member, addresses)


async def _enter_as_manager(member: Member, addresses: Addresses) -> MemberInfo:
    """Join the cluster that this node's own manager has just created or restored."""
    config = await member.state_dir.load_manager_config()
    for key in ("log", "log_cert", "host_routes"):  # The store has these settings now.
        config.pop(key, None)
    await member.state_dir.save_manager_config(config)
    credentials = await load_credentials(member.settings)
    return await _enter(member, credentials, addresses, addresses.manager)


async def _force_new_cluster(member: Member, options: AddressOptions) -> MemberInfo:
    """Restart the manager on its own data, as the only manager of the cluster."""
    info = member.status.require_manager()
    given = AddressOptions(
        listen_addr="" if options.listen_addr == DEFAULT_LISTEN else options.listen_addr,
        advertise_addr=options.advertise_addr,
        data_path_addr=options.data_path_addr,
    )
    if given != AddressOptions():
        info = await with_addresses(member, info, given)
    config = await member.state_dir.load_manager_config()
    key = b""
    await member.waits.for_manager()
    with contextlib.suppress(SwarmError):  # a manager that is not running may not need a key
        key = await member.manager_client.unlock_key()
    await member.state_dir.save_manager_config({**config, "force_new_cluster": True})
    await member.stop()
    try:
        await move(member, info)
        await member.role.start_manager(key).ready(START_TIMEOUT)
    finally:
        member.waits.expect_session()
        member.start_running()
        config = await member.state_dir.load_manager_config()
        await member.state_dir.save_manager_config({**config, "force_new_cluster": False})
    return info


async def join(member: Member, options: JoinOptions) -> MemberInfo:
    """Join a cluster, in the role that the token or the certificate gives this node."""
    async with member.changing:
        if member.info is not None:
            raise PreconditionError(ALREADY_MEMBER)
        if options.credentials is None:
            _refuse_during_migration(member)
        managers = joining.manager_addresses(options.remote_addrs)
        addresses = await choose_addresses(options, managers[0])
        async with _all_or_nothing(member):
            credentials = options.credentials
            manager = managers[0]
            if credentials is not None:
                joining.check_worker(credentials)
            else:
                credentials, manager = await joining.join(
                    managers,
                    options.token,
                    directory=member.settings.run_dir / "join",
                    availability=options.availability,
                )
            await member.state_dir.save_credentials(credentials)
            if is_manager(credentials):
                await member.state_dir.save_manager_config(join_config(addresses, [manager]))
            return await _enter(member, credentials, addresses, manager)


async def _enter(
    member: Member, credentials: Credentials, addresses: Addresses, manager: str
) -> MemberInfo:
    """Save the new membership, and wait until ``manager`` has accepted this node."""
    identity = credentials.identity
    if identity is None:
        raise InvariantError("a new member has no certificate")
    info = MemberInfo(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        manager=identity.role is Role.MANAGER,
        addresses=addresses,
    )
    member.status.set_info(info)
    await member.state_dir.save(info)
    own = manager == addresses.manager
    await member.state_dir.save_managers((Peer(node_id=info.node_id if own else "", addr=manager),))
    member.check_addresses.set()
    if info.manager and member.manager is None:
        await member.role.start_manager().ready(START_TIMEOUT)
    accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    member.start_running(accepted)
    await _wait_until_accepted(member, accepted)
    log.info("member.joined", node=info.node_id, cluster=info.cluster_id)
    return info


async def _wait_until_accepted(member: Member, accepted: asyncio.Future[None]) -> None:
    """Wait until a manager has accepted this node and its networks have started.

    Each step has its own timeout, so that a slow start is not blamed on the manager.
    """
    accept = max(ACCEPT_TIMEOUT, member.min_timeout)
    start = max(START_TIMEOUT, member.min_timeout)
    problem = f"the manager did not accept this node within {accept:.0f} s"
    try:
        await asyncio.wait({accepted}, timeout=accept)
        if member.running is not None and member.running.sessions:
            problem = f"this node's networks did not start within {start:.0f} s"
            await asyncio.wait({accepted}, timeout=start)
        if not accepted.done():
            raise DeadlineError(": ".join(filter(None, (problem, member.status.error))))
        accepted.result()
    finally:
        accepted.cancel()


def _refuse_during_migration(member: Member) -> None:
    if member.status.migration:
        raise PreconditionError(
            f"{member.status.migration}. "
            "To give up on that swarm instead, run 'swarm leave --force'"
        )


@contextlib.asynccontextmanager
async def _all_or_nothing(member: Member) -> AsyncIterator[None]:
    """Check that the host can take part, and undo the enclosed init or join if it fails."""
    if member.status.membership.damage:
        raise PreconditionError(member.status.membership.damage)
    if problem := await asyncio.to_thread(version_problem):
        raise PreconditionError(str(problem))
    await member.state_dir.require_unused()
    try:
        yield
    except BaseException:
        await departure.reset(member)
        raise
