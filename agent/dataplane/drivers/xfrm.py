"""Encodes and decodes XFRM netlink messages for IPsec. This module does no I/O.

Our policies are recognised by their selector: UDP from the source ports of encrypted networks. Our
associations are recognised by their ``reqid``.

Source: Linux ``include/uapi/linux/xfrm.h``. Integers are in host byte order, except for
addresses, ports and SPIs.
"""

from __future__ import annotations

import ipaddress
import struct
from typing import Final

from agent.dataplane.drivers.esp_socket import ENCAP_ESPINUDP
from agent.dataplane.names import ENCRYPTED_SOURCE_PORTS, IPSEC_REQID
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from agent.linux.netlink import CREATE, NOT_FOUND, Message, attribute, attributes, to_int
from agent.linux.rtnetlink import FAMILY
from swarm.errors import WireError
from swarm.util.ip import IPAddress

NEWSA: Final = 0x10
DELSA: Final = 0x11
GETSA: Final = 0x12
DELPOLICY: Final = 0x14
GETPOLICY: Final = 0x15
UPDPOLICY: Final = 0x19
FLUSHSA: Final = 0x1C
FLUSHPOLICY: Final = 0x1D
XFRMA_TMPL: Final = 5
_XFRMA_REPLAY_VAL: Final = 10
_XFRMA_ALG_AEAD: Final = 18
XFRMA_MARK: Final = 21
XFRMA_IF_ID: Final = 31
_XFRMA_ENCAP: Final = 4
_XFRMA_REPLAY_ESN_VAL: Final = 23
_STATE_ESN: Final = 128
DIR_OUT: Final = 1
ACTION_ALLOW: Final = 0
_ACTION_BLOCK: Final = 1
_MODE_TRANSPORT: Final = 0
IPPROTO_UDP: Final = 17
_IPPROTO_ESP: Final = 50
_PRIORITY_ALLOW: Final = 0
_PRIORITY_BLOCK: Final = 1000
"""Priority of blocking policies. The lowest number wins, so encrypting policies come first."""

_CIPHER: Final = b"rfc4106(gcm(aes))"
_KEY_BITS: Final = 160
"""Size of the key material in bits: an AES-128 key and 4 bytes of salt."""
_DOCKER_ICV_BITS: Final = 64
_ICV_BITS: Final = 128
REPLAY_WINDOW: Final = 4096
"""Size of the anti-replay window in packets, which is the kernel's maximum.

A packet is dropped if one sent this many packets later has already arrived.
"""

_SOURCE_PORT: Final = ENCRYPTED_SOURCE_PORTS[0]
_SOURCE_MASK: Final = ~(ENCRYPTED_SOURCE_PORTS[0] ^ ENCRYPTED_SOURCE_PORTS[1]) & 0xFFFF

_SELECTOR = struct.Struct("=16s16s4s4sHBBB3xiI")  # xfrm_selector: daddr, saddr, ports, ...
_PORTS = struct.Struct("!HH")  # a port and its mask
_LIFETIME = struct.pack("=8Q", *[(1 << 64) - 1] * 4, 0, 0, 0, 0)  # xfrm_lifetime_cfg: no limit
_CURRENT = bytes(32)  # xfrm_lifetime_cur
_ID = struct.Struct("=16s4sB3x")  # xfrm_id: daddr, SPI, protocol
_SA_TAIL = struct.Struct("=12xIIHBBB7x")  # stats, seq, reqid, family, mode, replay window, flags
_POLICY_TAIL = struct.Struct("=IIBBBB4x")  # priority, index, direction, action, flags, share
_TEMPLATE = struct.Struct("=24sHxx16sIBBBxIII")  # xfrm_user_tmpl
_SA_ID = struct.Struct("=16s4sHBx")  # xfrm_usersa_id
_POLICY_ID = struct.Struct("=56sIB3x")  # xfrm_userpolicy_id
_ALGORITHM = struct.Struct("=64sII")  # xfrm_algo_aead: name, key bits, ICV bits
_ENCAP = struct.Struct("=H4s18x")  # xfrm_encap_tmpl: type, ports
_REPLAY = struct.Struct("=I16xI")  # xfrm_replay_state_esn: words of the bitmap, window
_CARRIED = struct.Struct("=160xQQ")  # xfrm_usersa_info: curlft.bytes and curlft.packets
_SELECTOR_SIZE: Final = 56
_SA_SIZE: Final = 224
_POLICY_SIZE: Final = 168

ALL_POLICIES: Final = Message(GETPOLICY, 0, bytes(_POLICY_ID.size))
ALL_ASSOCIATIONS: Final = Message(GETSA, 0, b"")


def _packed(ip: IPAddress | None) -> bytes:
    return bytes(16) if ip is None else ip.packed.ljust(16, b"\0")


def _spi(number: int) -> bytes:
    return number.to_bytes(4, "big")


def _selector(policy: IpsecPolicy) -> bytes:
    remote_bits = 0 if policy.remote is None else policy.remote.max_prefixlen
    local_bits = 0 if policy.local is None else policy.local.max_prefixlen
    return _SELECTOR.pack(
        _packed(policy.remote),
        _packed(policy.local),
        _PORTS.pack(policy.port, 0xFFFF),
        _PORTS.pack(_SOURCE_PORT, _SOURCE_MASK),
        FAMILY[policy.version],
        remote_bits,
        local_bits,
        IPPROTO_UDP,
        0,
        0,
    )


def put_policy(policy: IpsecPolicy) -> Message:
    """Return the request that creates a policy, or atomically replaces one with its selector."""
    priority = _PRIORITY_BLOCK
    action = _ACTION_BLOCK
    template = b""
    if policy.spi is not None:
        priority = _PRIORITY_ALLOW
        action = ACTION_ALLOW
        name = _ID.pack(_packed(policy.remote), _spi(policy.spi), _IPPROTO_ESP)
        algorithms = (0xFFFFFFFF,) * 3
        template = attribute(
            XFRMA_TMPL,
            _TEMPLATE.pack(
                name,
                FAMILY[policy.version],
                _packed(policy.local),
                IPSEC_REQID,
                _MODE_TRANSPORT,
                0,
                0,
                *algorithms,
            ),
        )
    tail = _POLICY_TAIL.pack(priority, 0, DIR_OUT, action, 0, 0)
    # NEWPOLICY does not replace; UPDPOLICY also creates.
    return Message(UPDPOLICY, 0, _selector(policy) + _LIFETIME + _CURRENT + tail + template)


def delete_policy(policy: IpsecPolicy) -> Message:
    body = _POLICY_ID.pack(_selector(policy), 0, DIR_OUT)
    return Message(DELPOLICY, 0, body, accepted=NOT_FOUND)


def create_association(sa: SecurityAssociation) -> Message:
    """Return the request that creates an association. The kernel cannot replace one.

    Docker's format has no replay window: an engine that recreates its association restarts at
    sequence number 1, and a window would drop all its packets. The cluster key's ID goes into the
    field ``seq``, which the kernel stores for key managers.
    """
    flags = 0
    icv_bits = _DOCKER_ICV_BITS
    extensions = b""
    if sa.udp_port:
        flags = _STATE_ESN
        icv_bits = _ICV_BITS
        window = _REPLAY.pack(REPLAY_WINDOW // 32, REPLAY_WINDOW) + bytes(REPLAY_WINDOW // 8)
        encapsulation = _ENCAP.pack(ENCAP_ESPINUDP, _PORTS.pack(sa.udp_port, sa.udp_port))
        extensions += attribute(_XFRMA_REPLAY_ESN_VAL, window)
        extensions += attribute(_XFRMA_ENCAP, encapsulation)
    family = FAMILY[sa.source.version]
    body = b"".join(
        (
            bytes(_SELECTOR_SIZE),
            _ID.pack(_packed(sa.destination), _spi(sa.spi), _IPPROTO_ESP),
            _packed(sa.source),
            _LIFETIME,
            _CURRENT,
            _SA_TAIL.pack(sa.key_id, IPSEC_REQID, family, _MODE_TRANSPORT, 0, flags),
            attribute(
                _XFRMA_ALG_AEAD,
                _ALGORITHM.pack(_CIPHER, _KEY_BITS, icv_bits) + (sa.key_material or b""),
            ),
        )
    )
    return Message(NEWSA, CREATE, body + extensions)


def delete_association(sa: SecurityAssociation) -> Message:
    return Message(DELSA, 0, _association_id(sa), accepted=NOT_FOUND)


def get_association(sa: SecurityAssociation) -> Message:
    """Return the request that reads the association with this destination and SPI."""
    return Message(GETSA, 0, _association_id(sa))


def _association_id(sa: SecurityAssociation) -> bytes:
    family = FAMILY[sa.destination.version]
    return _SA_ID.pack(_packed(sa.destination), _spi(sa.spi), family, _IPPROTO_ESP)


_VERSION: Final = {number: version for version, number in FAMILY.items()}


def _address(raw: bytes, version: int) -> IPAddress:
    return ipaddress.ip_address(raw[: 4 if version == 4 else 16])


def parse_policy(body: bytes) -> IpsecPolicy | None:
    """Decode an XFRM_MSG_NEWPOLICY body; None if it is another program's.

    A policy of ours with unexpected content gets SPI 0, so that it differs from every wanted one.
    """
    if len(body) < _POLICY_SIZE:
        raise WireError("an IPsec policy is truncated")
    daddr, saddr, dports, sports, family, dlen, slen, proto, _, _ = _SELECTOR.unpack_from(body)
    priority, _, direction, action, _, _ = _POLICY_TAIL.unpack_from(body, _POLICY_SIZE - 16)
    extras = attributes(body, _POLICY_SIZE)
    selector = (direction, proto, _PORTS.unpack(sports))
    if (
        selector != (DIR_OUT, IPPROTO_UDP, (_SOURCE_PORT, _SOURCE_MASK))
        or family not in _VERSION
        or extras.keys() & {XFRMA_MARK, XFRMA_IF_ID}
    ):
        return None
    version = _VERSION[family]
    remote = _address(daddr, version) if dlen else None
    local = _address(saddr, version) if slen else None
    spi: int | None = 0
    if (action, priority) == (_ACTION_BLOCK, _PRIORITY_BLOCK):
        spi = None
    elif (action, priority) == (ACTION_ALLOW, _PRIORITY_ALLOW) and local and remote:
        spi = _template_spi(extras.get(XFRMA_TMPL, b"")[: _TEMPLATE.size], local, remote)
    port: int = _PORTS.unpack(dports)[0]
    return IpsecPolicy(local=local, remote=remote, port=port, version=version, spi=spi)


def _template_spi(raw: bytes, local: IPAddress, remote: IPAddress) -> int:
    if len(raw) != _TEMPLATE.size:
        return 0
    name, _, saddr, reqid, mode, _, optional, *_ = _TEMPLATE.unpack(raw)
    daddr, number, proto = _ID.unpack(name)
    expected = (_IPPROTO_ESP, IPSEC_REQID, _MODE_TRANSPORT, 0, _packed(remote), _packed(local))
    if (proto, reqid, mode, optional, daddr, saddr) != expected:
        return 0
    return int.from_bytes(number, "big")


def parse_association(body: bytes, local: IPAddress) -> SecurityAssociation | None:
    """Decode an XFRM_MSG_NEWSA body; None if it is another program's.

    Args:
        body: the payload of the netlink message.
        local: this node's tunnel endpoint.
    """
    if len(body) < _SA_SIZE:
        raise WireError("an IPsec association is truncated")
    daddr, number, proto = _ID.unpack_from(body, _SELECTOR_SIZE)
    saddr = body[_SELECTOR_SIZE + _ID.size :][:16]
    seq, reqid, family, mode, window, flags = _SA_TAIL.unpack_from(body, _SA_SIZE - _SA_TAIL.size)
    if reqid != IPSEC_REQID or proto != _IPPROTO_ESP or family not in _VERSION:
        return None
    extras = attributes(body, _SA_SIZE)
    port = _udp_port(extras.get(_XFRMA_ENCAP, b""))
    icv_bits, wanted_flags = (_ICV_BITS, _STATE_ESN) if port else (_DOCKER_ICV_BITS, 0)
    material = _key_material(extras.get(_XFRMA_ALG_AEAD, b""), icv_bits)
    if (
        material == b""
        or (mode, window, flags) != (_MODE_TRANSPORT, 0, wanted_flags)
        or extras.keys() & {XFRMA_MARK, XFRMA_IF_ID}
    ):
        material, port = b"", 0  # This matches no wanted SA.
    sent = to_int(extras.get(_XFRMA_REPLAY_VAL))  # struct xfrm_replay_state: oseq comes first
    size, packets = _CARRIED.unpack_from(body)
    source = _address(saddr, _VERSION[family])
    return SecurityAssociation(
        source=source,
        destination=_address(daddr, _VERSION[family]),
        spi=int.from_bytes(number, "big"),
        key_material=None if port else material,
        outbound=source == local,
        udp_port=port,
        key_id=seq if port else 0,
        packets=sent or packets,
        size=size,
    )


def _udp_port(raw: bytes) -> int:
    if len(raw) != _ENCAP.size:
        return 0
    kind, ports = _ENCAP.unpack(raw)
    return int(_PORTS.unpack(ports)[1]) if kind == ENCAP_ESPINUDP else 0


def _key_material(raw: bytes, wanted_icv_bits: int) -> bytes | None:
    """Return the key and salt, None if the kernel hides them, or ``b""`` for another cipher."""
    if len(raw) != _ALGORITHM.size + _KEY_BITS // 8:
        return b""
    name, key_bits, icv_bits = _ALGORITHM.unpack_from(raw)
    if (name.rstrip(b"\0"), key_bits, icv_bits) != (_CIPHER, _KEY_BITS, wanted_icv_bits):
        return b""
    key = raw[_ALGORITHM.size :]
    return key if any(key) else None  # a locked-down kernel shows zeros (LOCKDOWN_XFRM_SECRET)
