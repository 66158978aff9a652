"""When a peer's second address is accepted and withdrawn."""

from ipaddress import ip_address

import pytest

from agent.gossip.swim.sources import Source
from agent.member.second_addresses import MAX_FAILURES, SecondAddresses

OWN, PEER, SECOND, THIRD = (ip_address(f"192.0.2.{number}") for number in range(1, 5))
PROVEN, UNPROVEN = Source(SECOND, is_proven=True), Source(SECOND, is_proven=False)
ALMOST = [UNPROVEN] * (MAX_FAILURES - 1)


class Recorder:
    def __init__(self):
        self.second_addresses = {}

    async def set_second_address(self, vtep, second):
        self.second_addresses[vtep] = second


@pytest.mark.parametrize(
    ("results", "accepted"),
    [
        ([UNPROVEN], None),
        ([PROVEN, *ALMOST, PROVEN, *ALMOST], SECOND),
        ([PROVEN, *ALMOST, UNPROVEN], None),
        ([PROVEN, Source(PEER, is_proven=True)], None),
        ([PROVEN, Source(THIRD, is_proven=False)], None),
        ([PROVEN, Source(THIRD, is_proven=True)], THIRD),
    ],
)
async def test_an_address_is_accepted_while_it_is_proven(results, accepted):
    recorder = Recorder()
    addresses = SecondAddresses(None, {}, recorder, OWN)
    for source in results:
        await addresses.apply(PEER, source)
    assert recorder.second_addresses.get(PEER) == accepted
