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

from agent.dataplane.drivers.esp_socket import ENCAP_ESPINUDP
from agent.dataplane.names import ENCRYPTED_SOURCE_PORTS, IPSEC_REQID
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from agent.linux.netlink import CREATE, NOT_FOUND, Message, attribute, attributes, to_int
from agent.linux.rtnetlink import FAMILY
from swarm.errors import WireError
from swarm.util.ip import IPAddress

NEWSA, DELSA, GETSA = 0x10, 0x11, 0x12
DELPOLICY, GETPOLICY, UPDPOLICY = 0x14, 0x15, 0x19
FLUSHSA, FLUSHPOLICY = 0x1C, 0x1D
_XFRMA_TMPL, _XFRMA_REPLAY_VAL, _XFRMA_ALG_AEAD, _XFRMA_MARK, _XFRMA_IF_ID = 5, 10, 18, 21, 31
_XFRMA_ENCAP, _XFRMA_REPLAY_ESN_VAL, _STATE_ESN = 4, 23, 128
_DIR_OUT, _ACTION_ALLOW, _ACTION_BLOCK, _MODE_TRANSPORT = 1, 0, 1, 0
_IPPROTO_UDP, _IPPROTO_ESP = 17, 50
_PRIORITY_ALLOW, _PRIORITY_BLOCK = 0, 1000
"""The lower number wins. With equal ones, the policies would block in either order of creation."""

_CIPHER: Final = b"rfc4106(gcm(aes))"
_KEY_BITS: Final = 160
"""AES-128 and 4 bytes of salt."""
_DOCKER_ICV_BITS, _ICV_BITS = 64, 128
REPLAY_WINDOW: Final = 4096
"""Packets by which one may be overtaken; the kernel's maximum."""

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
_PACKETS = struct.Struct("=168xQ")  # xfrm_usersa_info: curlft.packets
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


def put_policy(policy: IpsecPolicy, outer: bytes = b"") -> Message:
    """Create a policy, or replace the one with the same selector in one step.

    ``outer`` has further templates, which are applied after its own.
    """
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
            )
            + outer,
        )
    tail = _POLICY_TAIL.pack(priority, 0, _DIR_OUT, action, 0, 0)
    # NEWPOLICY does not replace; UPDPOLICY also creates.
    return Message(UPDPOLICY, 0, _selector(policy) + _LIFETIME + _CURRENT + tail + template)


def delete_policy(policy: IpsecPolicy) -> Message:
    body = _POLICY_ID.pack(_selector(policy), 0, _DIR_OUT)
    return Message(DELPOLICY, 0, body, accepted=NOT_FOUND)


def create_association(sa: SecurityAssociation) -> Message:
    """Create an association; the kernel cannot replace one.

    Docker's format has no replay window: an engine that creates its association anew starts again
    with sequence number 1, and a window would drop everything it sends. The key's id goes into the
    field ``seq``, which the kernel stores for key managers.
    """
    flags, icv_bits, extensions = 0, _DOCKER_ICV_BITS, b""
    if sa.udp_port:
        flags, icv_bits = _STATE_ESN, _ICV_BITS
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
        spi = _template_spi(found.get(_XFRMA_TMPL, b"")[: _TEMPLATE.size], local, remote)
    port: int = _PORTS.unpack(dports)[0]
    return IpsecPolicy(local=local, remote=remote, port=port, version=version, spi=spi)


def outer_templates(body: bytes) -> bytes:
    """Return the templates of a policy after the first."""
    return attributes(body, _POLICY_SIZE).get(_XFRMA_TMPL, b"")[_TEMPLATE.size :]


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
    seq, reqid, family, mode, window, flags = _SA_TAIL.unpack_from(body, _SA_SIZE - _SA_TAIL.size)
    if reqid != IPSEC_REQID or proto != _IPPROTO_ESP or family not in _VERSION:
        return None
    found = attributes(body, _SA_SIZE)
    port = _udp_port(found.get(_XFRMA_ENCAP, b""))
    icv_bits, wanted_flags = (_ICV_BITS, _STATE_ESN) if port else (_DOCKER_ICV_BITS, 0)
    material = _key_material(found.get(_XFRMA_ALG_AEAD, b""), icv_bits)
    if (
        material == b""
        or (mode, window, flags) != (_MODE_TRANSPORT, 0, wanted_flags)
        or found.keys() & {_XFRMA_MARK, _XFRMA_IF_ID}
    ):
        material, port = b"", 0  # differs from every wanted one
    sent = to_int(found.get(_XFRMA_REPLAY_VAL))  # struct xfrm_replay_state: oseq comes first
    source = _address(saddr, _VERSION[family])
    return SecurityAssociation(
        source=source,
        destination=_address(daddr, _VERSION[family]),
        spi=int.from_bytes(number, "big"),
        key_material=None if port else material,
        outbound=source == local,
        udp_port=port,
        key_id=seq if port else 0,
        packets=sent or _PACKETS.unpack_from(body)[0],
    )


def _udp_port(raw: bytes) -> int:
    if len(raw) != _ENCAP.size:
        return 0
    kind, ports = _ENCAP.unpack(raw)
    return int(_PORTS.unpack(ports)[1]) if kind == ENCAP_ESPINUDP else 0


def _key_material(raw: bytes, wanted_icv_bits: int) -> bytes | None:
    """Return the key and salt, None if the kernel hides them, nothing for another cipher."""
    if len(raw) != _ALGORITHM.size + _KEY_BITS // 8:
        return b""
    name, key_bits, icv_bits = _ALGORITHM.unpack_from(raw)
    if (name.rstrip(b"\0"), key_bits, icv_bits) != (_CIPHER, _KEY_BITS, wanted_icv_bits):
        return b""
    key = raw[_ALGORITHM.size :]
    return key if any(key) else None  # a locked-down kernel shows zeros (LOCKDOWN_XFRM_SECRET)
