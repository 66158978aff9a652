"""How many probes a path takes. ``tests/netns/dataplane/test_path_probe.py`` sends real ones."""

import socket
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.dataplane.kernel.path_probe import PathProber, PathResult

PEER = ip_address("192.0.2.2")
MTU = 1448


class SimulatedPath(PathProber):
    mtu = MTU
    offload = True
    probes = 0

    async def _arrives(self, peer, size, attempts, seconds, *, kind="plain"):
        self.probes += 1
        return size <= self.mtu and (self.offload or kind != "offloaded")


@pytest.fixture
async def path():
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        device = SimpleNamespace(echo=sock, offloaded=sock, plain=sock, mtu=MTU, version=4)
        prober = SimulatedPath(device)
        yield prober
        prober.close()


@pytest.mark.parametrize(("mtu", "offload"), [(1400, True), (MTU, False)])
async def test_two_probes_confirm_a_sound_path_and_a_new_fault_is_still_found(path, mtu, offload):
    sound = await path.measure(PEER)
    path.probes = 0
    assert await path.measure(PEER) == sound == PathResult(mtu=MTU, checksum_offload=True)
    assert path.probes == 2
    path.mtu, path.offload = mtu, offload
    for _ in range(2):
        assert await path.measure(PEER) == PathResult(mtu=mtu, checksum_offload=offload)
