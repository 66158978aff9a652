"""XFRM messages for IPsec policies and associations."""

from __future__ import annotations

import contextlib
import ipaddress
import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.dataplane.drivers import xfrm
from agent.dataplane.plan.ipsec_keys import block_policy
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from swarm.errors import WireError

ONE, TWO = ipaddress.ip_address("1.2.3.4"), ipaddress.ip_address("5.6.7.8")
SA = SecurityAssociation(
    source=ONE,
    destination=TWO,
    spi=0x5DE62C5B,
    key_material=bytes(range(16)) + bytes.fromhex("5de62c5b"),
    outbound=True,
)
NO_LIMIT = "ff" * 32 + "00" * 32


def test_an_association_byte_by_byte() -> None:
    """As ``ip xfrm state add ... mode transport aead 'rfc4106(gcm(aes))' 64`` sends it."""
    kind, flags, body, _ = xfrm.create_association(SA)
    assert (kind, flags) == (0x10, 0x600)
    assert len(body) == 224 + 4 + 64 + 8 + 20
    assert body[:224].hex() == (
        "00" * 56  # selector: any
        + "05060708" + "00" * 12 + "5de62c5b" + "32000000"  # daddr, SPI, ESP
        + "01020304" + "00" * 12  # saddr
        + NO_LIMIT + "00" * 32 + "00" * 12  # lifetimes, stats
        + "00000000" + "e3c4d000" + "0200" + "00" + "00" + "00" + "00" * 7
    )  # fmt: skip
    assert body[224:].hex() == (
        "6000" + "1200"
        + b"rfc4106(gcm(aes))".hex() + "00" * 47 + "a0000000" + "40000000"
        + bytes(range(16)).hex() + "5de62c5b"
    )  # fmt: skip
    identity = xfrm.delete_association(SA).body
    assert identity.hex() == "05060708" + "00" * 12 + "5de62c5b" + "0200" + "3200"


def test_a_policy_byte_by_byte() -> None:
    """UDP from 0xf000/0xf000 to the VXLAN port; a template only if it encrypts."""
    selector = "ffff" + "f000" + "f000" + "0200"
    kind, flags, body, _ = xfrm.put_policy(block_policy(4789, 4))
    assert (kind, flags, len(body)) == (0x19, 0, 168)
    assert body.hex() == (
        "00" * 32 + "12b5" + selector + "0000" + "11" + "00" * 3 + "00" * 8
        + NO_LIMIT + "00" * 32
        + "e8030000" + "00000000" + "01" + "01" + "0000" + "00" * 4
    )  # fmt: skip
    policy = IpsecPolicy(local=ONE, remote=TWO, port=4790, version=4, spi=0x5DE62C5B)
    body = xfrm.put_policy(policy).body
    assert body[:56].hex() == (
        "05060708" + "00" * 12 + "01020304" + "00" * 12
        + "12b6" + selector + "2020" + "11" + "00" * 3 + "00" * 8
    )  # fmt: skip
    assert body[152:168].hex() == "00000000" + "00000000" + "01" + "00" + "0000" + "00" * 4
    assert body[168:].hex() == (
        "4400" + "0500"
        + "05060708" + "00" * 12 + "5de62c5b" + "32000000" + "0200" + "0000"
        + "01020304" + "00" * 12 + "e3c4d000" + "00" * 4 + "ff" * 12
    )  # fmt: skip
    assert xfrm.delete_policy(policy).body == body[:56] + bytes(4) + b"\1\0\0\0"


V6 = (ipaddress.ip_address("2001:db8::1"), ipaddress.ip_address("2001:db8::2"))


@pytest.mark.parametrize(("local", "remote"), [(ONE, TWO), V6])
def test_messages_are_decoded_as_they_were_encoded(local: Any, remote: Any) -> None:
    """The kernel's answers have the form of the requests."""
    version = local.version
    for policy in (
        block_policy(4789, version),
        IpsecPolicy(local=local, remote=remote, port=4789, version=version, spi=77),
    ):
        assert xfrm.parse_policy(xfrm.put_policy(policy).body) == policy
    association = SecurityAssociation(
        source=local, destination=remote, spi=7, key_material=b"m" * 20, outbound=True
    )
    body = xfrm.create_association(association).body
    found = xfrm.parse_association(body, local)
    assert found == association
    assert found is not None
    assert found.outbound
    replay = struct.pack("=HHIII", 16, 10, 123, 0, 0)
    used = xfrm.parse_association(body + replay, remote)
    assert used is not None
    assert (used.packets, used.outbound) == (123, False)


def test_objects_of_other_programs_are_ignored() -> None:
    """One that looks like ours but has other content differs from every wanted one."""
    body = bytearray(xfrm.create_association(SA).body)
    for position, value in ((208, 0), (76, 51)):  # reqid, protocol
        foreign = bytearray(body)
        foreign[position] = value
        assert xfrm.parse_association(bytes(foreign), ONE) is None
    for position in (214, 215, 228):  # mode, window, cipher
        changed = bytearray(body)
        changed[position] ^= 1
        found = xfrm.parse_association(bytes(changed), ONE)
        assert found is not None
        assert not SA.matches(found)
    hidden = xfrm.parse_association(bytes(body[:-20]) + bytes(20), ONE)
    assert hidden is not None
    assert SA.matches(hidden), "a locked-down kernel does not reveal keys"
    policy = IpsecPolicy(local=ONE, remote=TWO, port=1, version=4, spi=9)
    body = bytearray(xfrm.put_policy(policy).body)
    for position in (36, 38, 44, 160):  # source port, its mask, protocol, direction
        foreign = bytearray(body)
        foreign[position] ^= 2
        assert xfrm.parse_policy(bytes(foreign)) is None
    mark = struct.pack("=HHII", 12, 21, 0xD0C4E3, 0xFFFFFFFF)
    assert xfrm.parse_policy(bytes(body) + mark) is None, "Docker's"
    for position in (152, 161, 200 + 4, 172):  # priority, action, template's reqid and address
        changed = bytearray(body)
        changed[position] ^= 1
        found_policy = xfrm.parse_policy(bytes(changed))
        assert found_policy is None or found_policy.spi in {0, None}


@given(st.binary(max_size=400))
def test_any_bytes_raise_nothing_but_a_wire_error(data: bytes) -> None:
    for parse in (xfrm.parse_policy, lambda body: xfrm.parse_association(body, ONE)):
        with contextlib.suppress(WireError):
            parse(data)


def test_truncated_messages_raise_a_wire_error() -> None:
    with pytest.raises(WireError, match="association is truncated"):
        xfrm.parse_association(xfrm.create_association(SA).body[:200], ONE)
    with pytest.raises(WireError, match="policy is truncated"):
        xfrm.parse_policy(bytes(100))
