"""Keys, SPIs and associations of encrypted networks."""

from __future__ import annotations

import ipaddress
import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan import ipsec_keys
from agent.dataplane.plan.ipsec_keys import GRACE, IpsecKeyring
from swarm.errors import InvalidArgumentError

ONE, TWO = ipaddress.ip_address("1.2.3.4"), ipaddress.ip_address("5.6.7.8")
ONE_V6, TWO_V6 = ipaddress.ip_address("2002:db8::42"), ipaddress.ip_address("2002:db8::69")


@pytest.mark.parametrize(
    ("source", "destination", "tag", "forth", "back"),
    [
        ("192.168.14.145", "192.168.14.147", 13986, 0x755DEE5B, 0x1F279BA7),
        ("1.2.3.4", "5.6.7.8", 1234, 0x5DE62C5B, 0xFBE6142B),
        ("10.0.0.1", "2001:db8::1", 5678, 0x8C1EA943, None),
        ("2002:db8::42", "2002:db8::69", 9999, 0x342A609E, 0x1120B4C2),
    ],
)
def test_spis_are_those_of_docker(
    source: str, destination: str, tag: int, forth: int, back: int | None
) -> None:
    """The first pair was observed between two engines."""
    one, two = ipaddress.ip_address(source), ipaddress.ip_address(destination)
    assert ipsec_keys.spi(one, two, tag) == forth
    if back is not None:
        assert ipsec_keys.spi(two, one, tag) == back


def test_the_short_form_is_that_of_engines_29_0_to_29_2() -> None:
    """IPv4 addresses in 4 bytes; for IPv6 there is one form only."""
    assert ipsec_keys.spi(ONE, TWO, 1234, short=True) == 0x19B3D63B
    assert ipsec_keys.spi(ONE_V6, TWO_V6, 9999, short=True) == 0x342A609E


def test_three_keys_make_six_inbound_associations_and_one_outbound(make: Any) -> None:
    """Each key decrypts in both forms of the SPI, and the middle one encrypts."""
    ring = IpsecKeyring().rotated([make.key(n) for n in (7, 9, 8)], 0)
    found = list(ipsec_keys.associations(ONE, TWO, ring))
    inbound = [sa for sa in found if not sa.outbound]
    assert {sa.spi for sa in inbound} == {
        ipsec_keys.spi(TWO, ONE, tag, short=short) for tag in (7, 8, 9) for short in (False, True)
    }
    assert all((sa.source, sa.destination) == (TWO, ONE) for sa in inbound)
    (outbound,) = [sa for sa in found if sa.outbound]
    assert outbound.spi == ipsec_keys.spi(ONE, TWO, 8)
    salt = struct.pack("!I", outbound.spi)
    assert outbound.key_material == make.key(8).key + salt
    (policy,) = ipsec_keys.encrypt_policy(ONE, TWO, 4789, ring)
    assert policy.spi == outbound.spi
    assert len(list(ipsec_keys.associations(ONE_V6, TWO_V6, ring))) == 4


@given(st.lists(st.integers(0, (1 << 34)), max_size=3, unique_by=lambda n: n & 0xFFFFFFFF))
def test_the_second_oldest_key_encrypts(lamports: list[int]) -> None:
    """As in Docker: sort ascending, swap the first two, take the first."""
    ring = IpsecKeyring().rotated([IpsecKey(lamport=n, key=bytes(16)) for n in lamports], 0)
    order = sorted(lamports)
    if len(order) > 1:
        order[0], order[1] = order[1], order[0]
    assert (ring.encrypting.lamport if ring.encrypting else None) == (order[0] if order else None)


def test_a_withdrawn_key_decrypts_for_a_while(make: Any) -> None:
    """It never encrypts, and the number of withdrawn keys is limited."""
    ring = IpsecKeyring().rotated([make.key(n) for n in (1, 2, 3)], 10)
    ring = ring.rotated([make.key(n) for n in (2, 3, 4)], 20)
    assert [key.lamport for key in ring.decrypting] == [2, 3, 4, 1]
    assert ring.encrypting == make.key(3)
    assert ring.expired(20 + GRACE - 1) == ring
    assert ring.expired(20 + GRACE).retired == ()
    assert [key.lamport for key, _ in ring.former] == [2]
    assert ring.expired(20 + GRACE).former == ()
    back = ring.rotated([make.key(n) for n in (1, 2, 3)], 30)
    assert [key.lamport for key in back.decrypting] == [1, 2, 3, 4]
    for number in range(5, 30):
        ring = ring.rotated([make.key(n) for n in (number, number + 1, number + 2)], 30)
        assert len(ring.decrypting) <= 6
        assert ring.encrypting == make.key(number + 1)
        assert len(ring.former) <= 3


def test_invalid_keys_are_rejected(make: Any) -> None:
    """Four keys, two with the same tag, or another length; and a key is never printed."""
    for numbers in ((1, 2, 3, 4), (5, 5)):
        with pytest.raises(InvalidArgumentError):
            IpsecKeyring().rotated([make.key(number) for number in numbers], 0)
    with pytest.raises(InvalidArgumentError):
        IpsecKeyring().rotated([make.key(1), IpsecKey(lamport=(1 << 32) + 1, key=bytes(16))], 0)
    with pytest.raises(InvalidArgumentError):
        IpsecKey(lamport=1, key=bytes(20))
    secret = IpsecKey(lamport=1, key=b"secret-of-16-bts")
    ring = IpsecKeyring(live=(secret,))
    shown = repr(list(ipsec_keys.associations(ONE, TWO, ring))) + repr(secret)
    assert "secret-of" not in shown
