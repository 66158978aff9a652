"""Converts endpoint records into entries of the DNS name table. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address

from agent.dataplane import PathState
from agent.dns.names import NameRecord, NameTable
from agent.endpoints import Endpoint, EndpointTable
from agent.gossip.records import EndpointRecord
from swarm.util.ip import IPAddress


def name_record(
    record: EndpointRecord,
    virtual_ip: IPAddress | None,
    *,
    silent: bool = False,
    unreachable: bool = False,
) -> NameRecord:
    """Return the DNS names of an endpoint. ``virtual_ip`` is its validated virtual IP."""
    return NameRecord(
        name=record.name,
        addresses=(ip_address(record.endpoint_ip),),
        service_name=record.service_name,
        service_id=record.service_id,
        virtual_ips=() if virtual_ip is None else (virtual_ip,),
        aliases=record.aliases,
        task_aliases=record.task_aliases,
        disabled=record.service_disabled and not record.starting,
        starting=record.starting,
        fallback=record.fallback,
        silent=silent,
        unreachable=unreachable,
        ports=tuple(
            (port.name, port.protocol.name.lower(), port.target_port) for port in record.named_ports
        ),
        weight=record.balancing.weight if record.balancing else 1,
    )


def slot_names(service_names: Iterable[str], slot: int) -> tuple[str, ...]:
    """Return a task's slot names, such as ``db.1``.

    As task aliases, they also work for clients on Docker engines.
    """
    return tuple(f"{name}.{slot}" for name in dict.fromkeys(service_names) if name and slot)


def follow(names: NameTable, endpoints: EndpointTable) -> None:
    """Keep a name table in sync with a network's endpoint table."""
    network_id = endpoints.remote.network.id

    def changed(key: str, endpoint: Endpoint | None) -> None:
        if endpoint is None:
            names.remove(network_id, key)
        else:
            unreachable = endpoint.path_state is not PathState.REACHABLE
            record = name_record(
                endpoint.record, endpoint.vip, silent=endpoint.silent, unreachable=unreachable
            )
            names.put(network_id, key, record)

    endpoints.watch(changed)
