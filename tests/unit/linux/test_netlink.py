"""Netlink messages, compared with the kernel's headers."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.linux import netlink, rtnetlink
from agent.linux.netlink import Message
from swarm.errors import WireError

IP = ipaddress.ip_address("10.0.1.4")
MAC = "02:42:0a:00:01:04"


def test_a_neighbour_entry_byte_by_byte() -> None:
    """Struct ndmsg, NDA_DST, and NDA_LLADDR padded to 4 bytes."""
    message = rtnetlink.put_neighbour(7, IP, MAC)
    assert (message.kind, message.flags) == (28, 0x500)
    assert message.body == bytes.fromhex(
        "020000000700000080000000080001000a0001040a00020002420a0001040000"
    )
    packed = netlink.pack(message, 5)
    assert packed[:16] == struct.pack("=IHHII", 16 + 32, 28, 0x505, 5, 0)


def test_an_fdb_entry_belongs_to_the_device_itself() -> None:
    """AF_BRIDGE, NUD_PERMANENT and NTF_SELF."""
    vtep = ipaddress.ip_address("2001:db8::2")
    message = rtnetlink.put_fdb_entry(7, MAC, vtep)
    family, index, state, flags, _ = struct.unpack_from("=BxxxiHBB", message.body)
    assert (family, index, state, flags) == (7, 7, 0x82, 2)
    entry = rtnetlink.parse_neighbour(message.body)
    assert (entry.mac, entry.ip, entry.ifindex) == (MAC, vtep, 7)


def test_routes_are_decoded_as_they_were_encoded() -> None:
    for text, index, kind in (
        ("10.0.1.4/32", 9, rtnetlink.RTN_UNICAST),
        ("10.0.1.0/24", None, rtnetlink.RTN_UNREACHABLE),
        ("fd00::5/128", 1, rtnetlink.RTN_LOCAL),
    ):
        target = ipaddress.ip_network(text)
        message = rtnetlink.put_route(target, protocol=83, index=index, kind=kind)
        route = rtnetlink.parse_route(message.body)
        assert route[:5] == (target, index or 0, None, kind, 83)
        deletion = rtnetlink.delete_route(target, protocol=83, index=index, kind=kind)
        assert deletion.body == message.body


def test_addresses_are_decoded_as_they_were_encoded() -> None:
    """IPv6 addresses skip duplicate address detection."""
    for text in ("10.0.1.2/24", "fd00::2/64"):
        address = ipaddress.ip_interface(text)
        message = rtnetlink.put_address(3, address)
        assert rtnetlink.parse_address(message.body) == (3, address)
        flags = netlink.attributes(message.body, 8)[8]
        assert flags == struct.pack("=I", 2 if address.version == 6 else 0)


def test_a_datagram_is_split_into_messages() -> None:
    bodies = [b"", b"abc", b"defgh"]
    data = b""
    for i, body in enumerate(bodies):
        packed = netlink.pack(Message(16, 0, body), i)
        data += packed + b"\0" * (-len(packed) & 3)
    found = [(sequence, body) for _, _, sequence, body in netlink.split(data)]
    assert found == list(enumerate(bodies))


def test_truncated_datagrams_raise_a_wire_error() -> None:
    with pytest.raises(WireError, match="longer than its datagram"):
        list(netlink.split(netlink.pack(Message(16, 0, b"body"), 1)[:-1]))
    with pytest.raises(WireError, match="longer than its message"):
        netlink.attributes(netlink.attribute(1, b"body")[:-1])


@given(st.binary(max_size=200))
def test_any_bytes_raise_nothing_but_a_wire_error(data: bytes) -> None:
    for parse in (lambda: list(netlink.split(data)), lambda: netlink.attributes(data)):
        with contextlib.suppress(WireError):
            parse()


class ScriptedKernel:
    """Answers each dump request with the next list of (type, flags, body)."""

    def __init__(self, *answers: list[tuple[int, int, bytes]]) -> None:
        self.answers = list(answers)
        self.sequence = 0

    def send(self, data: bytes) -> None:
        self.sequence = next(netlink.split(data))[2]

    def recv(self, _: int) -> bytes:
        messages = (Message(*each) for each in self.answers.pop(0))
        return b"".join(netlink.pack(message, self.sequence, 0) for message in messages)

    def dump(self) -> list[bytes]:
        sock = netlink.NetlinkSocket.__new__(netlink.NetlinkSocket)
        vars(sock).update(_socket=self, _sequence=0)
        return sock.dump(Message(18, 0, b""))


DONE = (3, 0, bytes(4))
INTERRUPTED = [(16, netlink.NLM_F_DUMP_INTR, b"half"), DONE]


def test_an_error_at_the_end_of_a_dump_is_raised_with_its_explanation() -> None:
    body = struct.pack("=i", -errno.EINVAL) + netlink.attribute(1, "bad filter")
    with pytest.raises(netlink.NetlinkError, match="Invalid argument: bad filter") as caught:
        ScriptedKernel([(16, 0, b"some"), (3, 0x200, body)]).dump()
    assert caught.value.number == errno.EINVAL


def test_an_interrupted_dump_is_repeated_and_never_returned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(netlink, "_DUMP_PAUSE", 0)
    almost = [INTERRUPTED] * (netlink.DUMP_ATTEMPTS - 1)
    assert ScriptedKernel(*almost, [(16, 0, b"full"), DONE]).dump() == [b"full"]
    with pytest.raises(netlink.NetlinkError, match="kept changing"):
        ScriptedKernel(*almost, INTERRUPTED).dump()
