"""XFRM netlink messages for IPsec policies and associations. Pure.

Our policies are recognised by their selector, which no other program uses: UDP from the source ports of
encrypted networks. It is not a mark that nftables sets, because flushing the ruleset would then end the
encryption. Our associations are recognised by their ``reqid``.

Source: Linux ``include/uapi/linux/xfrm.h``. Integers are in host byte order, except for addresses, ports and SPIs.
"""

from __future__ import annotations

import ipaddress
import struct
from typing import Final

from agent.dataplane.names import ENCRYPTED_SOURCE_PORTS, IPSEC_REQID
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from agent.linux.netlink import CREATE, NOT_FOUND, Message, attribute, attributes, to_int
from agent.linux.rtnetlink import FAMILY
from swarm.errors import WireError
from swarm.ip import IPAddress

NEWSA, DELSA, GETSA = 0x10, 0x11, 0x12
DELPOLICY, GETPOLICY, UPDPOLICY = 0x14, 0x15, 0x19
FLUSHSA, FLUSHPOLICY = 0x1C, 0x1D
_XFRMA_TMPL, _XFRMA_REPLAY_VAL, _XFRMA_ALG_AEAD, _XFRMA_MARK, _XFRMA_IF_ID = 5, 10, 18, 21, 31
_DIR_OUT, _ACTION_ALLOW, _ACTION_BLOCK, _MODE_TRANSPORT = 1, 0, 1, 0
_IPPROTO_UDP, _IPPROTO_ESP = 17, 50
_PRIORITY_ALLOW, _PRIORITY_BLOCK = 0, 1000
"""The lower number wins. With equal ones, the policies would block in either order of creation."""

_CIPHER: Final = b"rfc4106(gcm(aes))"
_KEY_BITS: Final = 160
"""AES-128 and 4 bytes of salt."""
_ICV_BITS: Final = 64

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
_SELECTOR_SIZE, _SA_SIZE, _POLICY_SIZE = 56, 224, 168

ALL_POLICIES: Final = Message(GETPOLICY, 0, bytes(_POLICY_ID.size))
ALL_ASSOCIATIONS: Final = Message(GETSA, 0, b"")


def _packed(ip: IPAddress | None) -> bytes:
    return bytes(16) if ip is None else ip.packed.ljust(16, b"\0")


def _spi(number: int) -> bytes:
    return number.to_bytes(4, "big")


def _selector(policy: IpsecPolicy) -> bytes:
    length = 0 if policy.remote is None else policy.remote.max_prefixlen
    return _SELECTOR.pack(
        _packed(policy.remote),
        _packed(policy.local),
        _PORTS.pack(policy.port, 0xFFFF),
        _PORTS.pack(_SOURCE_PORT, _SOURCE_MASK),
        FAMILY[policy.version],
        length,
        length,
        _IPPROTO_UDP,
        0,
        0,
    )


def put_policy(policy: IpsecPolicy) -> Message:
    """Create a policy, or replace the one with the same selector in one step."""
    priority, action = _PRIORITY_BLOCK, _ACTION_BLOCK
    template = b""
    if policy.spi is not None:
        priority, action = _PRIORITY_ALLOW, _ACTION_ALLOW
        name = _ID.pack(_packed(policy.remote), _spi(policy.spi), _IPPROTO_ESP)
        algorithms = (0xFFFFFFFF,) * 3
        template = attribute(
            _XFRMA_TMPL,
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
    tail = _POLICY_TAIL.pack(priority, 0, _DIR_OUT, action, 0, 0)
    # NEWPOLICY does not replace; UPDPOLICY also creates.
    return Message(UPDPOLICY, 0, _selector(policy) + _LIFETIME + _CURRENT + tail + template)


def delete_policy(policy: IpsecPolicy) -> Message:
    body = _POLICY_ID.pack(_selector(policy), 0, _DIR_OUT)
    return Message(DELPOLICY, 0, body, accepted=NOT_FOUND)


def create_association(sa: SecurityAssociation) -> Message:
    """Create an association; the kernel cannot replace one.

    There is no replay window: an engine that creates its association anew starts again with sequence number
    1, and a window would drop everything it sends.
    """
    body = b"".join(
        (
            bytes(_SELECTOR_SIZE),
            _ID.pack(_packed(sa.destination), _spi(sa.spi), _IPPROTO_ESP),
            _packed(sa.source),
            _LIFETIME,
            _CURRENT,
            _SA_TAIL.pack(0, IPSEC_REQID, FAMILY[sa.source.version], _MODE_TRANSPORT, 0, 0),
            attribute(
                _XFRMA_ALG_AEAD,
                _ALGORITHM.pack(_CIPHER, _KEY_BITS, _ICV_BITS) + (sa.key_material or b""),
            ),
        )
    )
    return Message(NEWSA, CREATE, body)


def delete_association(sa: SecurityAssociation) -> Message:
    return Message(DELSA, 0, _association_id(sa), accepted=NOT_FOUND)


def get_association(sa: SecurityAssociation) -> Message:
    """Ask for the association with this destination and SPI."""
    return Message(GETSA, 0, _association_id(sa))


def _association_id(sa: SecurityAssociation) -> bytes:
    family = FAMILY[sa.destination.version]
    return _SA_ID.pack(_packed(sa.destination), _spi(sa.spi), family, _IPPROTO_ESP)


# --- answers ---------------------------------------------------------------------------------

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
    found = attributes(body, _POLICY_SIZE)
    selector = (direction, proto, _PORTS.unpack(sports))
    if (
        selector != (_DIR_OUT, _IPPROTO_UDP, (_SOURCE_PORT, _SOURCE_MASK))
        or family not in _VERSION
        or found.keys() & {_XFRMA_MARK, _XFRMA_IF_ID}
    ):
        return None
    version = _VERSION[family]
    remote = _address(daddr, version) if dlen else None
    local = _address(saddr, version) if slen else None
    spi: int | None = 0
    if (action, priority) == (_ACTION_BLOCK, _PRIORITY_BLOCK):
        spi = None
    elif (action, priority) == (_ACTION_ALLOW, _PRIORITY_ALLOW) and local and remote:
        spi = _template_spi(found.get(_XFRMA_TMPL, b""), local, remote)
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
        body: of the message.
        local: this node's tunnel endpoint.
    """
    if len(body) < _SA_SIZE:
        raise WireError("an IPsec association is truncated")
    daddr, number, proto = _ID.unpack_from(body, _SELECTOR_SIZE)
    saddr = body[_SELECTOR_SIZE + _ID.size :][:16]
    _, reqid, family, mode, window, flags = _SA_TAIL.unpack_from(body, _SA_SIZE - _SA_TAIL.size)
    if reqid != IPSEC_REQID or proto != _IPPROTO_ESP or family not in _VERSION:
        return None
    found = attributes(body, _SA_SIZE)
    expected = (mode, window, flags) == (_MODE_TRANSPORT, 0, 0)
    expected = expected and not found.keys() & {_XFRMA_MARK, _XFRMA_IF_ID}
    source = _address(saddr, _VERSION[family])
    return SecurityAssociation(
        source=source,
        destination=_address(daddr, _VERSION[family]),
        spi=int.from_bytes(number, "big"),
        key_material=_key_material(found.get(_XFRMA_ALG_AEAD, b"")) if expected else b"",
        outbound=source == local,
        packets=to_int(found.get(_XFRMA_REPLAY_VAL)),  # struct xfrm_replay_state: oseq comes first
    )


def _key_material(raw: bytes) -> bytes | None:
    """Return the key and salt, None if the kernel hides them, nothing for another cipher."""
    if len(raw) != _ALGORITHM.size + _KEY_BITS // 8:
        return b""
    name, key_bits, icv_bits = _ALGORITHM.unpack_from(raw)
    if (name.rstrip(b"\0"), key_bits, icv_bits) != (_CIPHER, _KEY_BITS, _ICV_BITS):
        return b""
    key = raw[_ALGORITHM.size :]
    return key if any(key) else None  # a locked-down kernel shows zeros (LOCKDOWN_XFRM_SECRET)
