from __future__ import annotations

import zlib

import pytest

from agent.member import backup
from swarm.errors import InvalidArgumentError, PermissionDeniedError

STATE = b"networks, services and keys " * 1000


def test_only_the_passphrase_opens_a_backup() -> None:
    sealed = backup.seal(STATE, "correct horse")
    assert backup.unseal(sealed, "correct horse") == STATE
    assert len(sealed) < len(STATE) / 10
    with pytest.raises(PermissionDeniedError, match="the passphrase is wrong"):
        backup.unseal(sealed, "battery staple")
    with pytest.raises(PermissionDeniedError, match="or the backup is damaged"):
        backup.unseal(sealed[:-1] + bytes([sealed[-1] ^ 1]), "correct horse")


def test_short_passphrases_and_other_files_are_rejected() -> None:
    with pytest.raises(InvalidArgumentError, match="at least 8 characters"):
        backup.seal(STATE, "short")
    with pytest.raises(InvalidArgumentError, match="not created by 'swarm backup'"):
        backup.unseal(b"PK\x03\x04", "correct horse")
    with pytest.raises(InvalidArgumentError, match="incomplete"):
        backup.unseal(backup.seal(STATE, "correct horse")[:40], "correct horse")


@pytest.mark.long
def test_a_state_that_expands_too_much_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    sealed = backup.seal(STATE, "correct horse")
    monkeypatch.setattr(backup, "MAX_STATE", 100)
    with pytest.raises(InvalidArgumentError, match="larger than 100 bytes"):
        backup.unseal(sealed, "correct horse")


def test_a_truncated_state_is_rejected():
    with pytest.raises(InvalidArgumentError, match="truncated"):
        backup.inflate(zlib.compress(STATE)[:-10])


def test_what_cannot_be_seen_is_not_part_of_the_passphrase() -> None:
    sealed = backup.seal(STATE, "\ufeffcafe\u0301 au\u00a0lait ")
    assert backup.unseal(sealed, "caf\u00e9 au lait") == STATE


@pytest.mark.long
def test_backup_with_a_byte_order_mark_in_its_passphrase_opens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as old_release:
        old_release.setattr(backup, "_normalize", str)
        sealed = backup.seal(STATE, "\ufeffcorrect horse ")
    assert backup.unseal(sealed, "correct horse ") == STATE


@pytest.mark.long
@pytest.mark.parametrize(
    ("encoding", "end"), [("utf-16-le", "\n"), ("utf-16-be", "\n"), ("utf-16-be", "")]
)
def test_backup_with_a_misread_utf_16_passphrase_opens(encoding: str, end: str) -> None:
    """Stored data: before 0.14, such a file was read as UTF-8."""
    passphrase = "correct horse battery staple, twice"  # The key ignores a short one's last NULs.
    misread = f"{passphrase}{end}".encode(encoding).decode().partition("\n")[0]
    assert backup.unseal(backup.seal(STATE, misread), passphrase) == STATE
