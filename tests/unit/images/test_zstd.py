"""zstd layers are unpacked for engines that cannot load them."""

import random
import subprocess

import pytest
from support.application.images import Blob

from agent.images import zstd
from swarm.api.overswarm.v1.images_pb2 import ImageRecord
from swarm.errors import HostError, WireError
from swarm.images.blobs import CHUNK_BYTES, BlobDirectory

PARTS = (bytes(3 * CHUNK_BYTES), random.Random(1).randbytes(CHUNK_BYTES + 1))
PLAIN = Blob.of(b"".join(PARTS))


@pytest.fixture(scope="module")
def frames():
    runs = (subprocess.run(["zstd"], input=part, capture_output=True, check=True) for part in PARTS)
    return b"".join(run.stdout for run in runs)


def unpack(directory, content):
    blobs = BlobDirectory(directory)
    digest = Blob.of(content).digest
    blobs.path(digest).write_bytes(content)
    record = ImageRecord()
    record.layers.add(digest="0" * 64, diff_id="1" * 64, compression="zstd")  # not downloaded
    record.layers.add(digest=digest, diff_id=PLAIN.digest, compression="zstd")
    return zstd.without_zstd(record, blobs, skip=1).layers[1]


def test_all_frames_are_unpacked(tmp_path, frames):
    (tmp_path / f"{PLAIN.digest}.part").write_text("interrupted")
    layer = unpack(tmp_path, frames)
    assert (layer.size, layer.compression) == (PLAIN.size, "")
    assert (tmp_path / layer.digest).read_bytes() == PLAIN.content


def test_damage_and_a_missing_library_are_reported(tmp_path, frames, monkeypatch):
    for damaged in (frames[:-1000], frames[1:]):
        with pytest.raises(WireError):
            unpack(tmp_path, damaged)
    monkeypatch.setattr(zstd, "LIBRARY", "libabsent.so")
    with pytest.raises(HostError, match="upgrade it to 23"):
        unpack(tmp_path, frames)
