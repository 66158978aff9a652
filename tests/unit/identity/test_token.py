"""Tests of join tokens."""

from __future__ import annotations

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.identity.ids import DIGITS, base36
from swarm.identity.token import JoinToken, TokenError, matches_root, new_token, root_digest

DIGEST = "4y29sib9mx2ppmgalrkkhgmxvijry3hiyimkzjjyzxlpp0u19d"
SECRET = "0123456789abcdefghijklmno"


def test_digest_is_the_same_as_in_docker(monkeypatch: pytest.MonkeyPatch) -> None:
    class Sha256:
        def digest(self) -> bytes:
            return bytes.fromhex("c673a9f69fd95c8d0f7125523cf56e6a0edbed9db3b18219233fba4d4b4035e1")

    monkeypatch.setattr(hashlib, "sha256", lambda data: Sha256())
    assert root_digest(b"any") == DIGEST


def test_digest_covers_every_byte() -> None:
    assert root_digest(b"pem\n") != root_digest(b"pem")
    expected = int.from_bytes(hashlib.sha256(b"pem\n").digest(), "big")
    assert int(root_digest(b"pem\n"), 36) == expected


@pytest.mark.parametrize(
    ("token", "head"),
    [
        (JoinToken(digest=DIGEST, secret=SECRET), "SWMTKN-1"),
        (JoinToken(version=2, digest=DIGEST, secret=SECRET), "SWMTKN-2-0"),
        (JoinToken(version=2, fips=True, digest=DIGEST, secret=SECRET), "SWMTKN-2-1"),
    ],
)
def test_text_form(token: JoinToken, head: str) -> None:
    assert str(token) == f"{head}-{DIGEST}-{SECRET}"
    assert JoinToken.parse(str(token)) == token
    assert SECRET not in repr(token)


@given(st.binary(max_size=64), st.binary(min_size=16, max_size=16), st.booleans())
def test_new_tokens_match_only_their_root(pem: bytes, raw: bytes, fips: bool) -> None:
    token = new_token(pem, lambda _: raw, fips=fips)
    assert JoinToken.parse(str(token)) == token
    assert matches_root(token, pem)
    assert not matches_root(token, pem + b"x")
    assert int(token.secret, 36) == int.from_bytes(raw, "big")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "SWMTKN",
        f"SWMTKM-1-{DIGEST}-{SECRET}",
        f"swmtkn-1-{DIGEST}-{SECRET}",
        f"SWMTKN-3-{DIGEST}-{SECRET}",
        f"SWMTKN-1-{DIGEST}",
        f"SWMTKN-1-0-{DIGEST}-{SECRET}",
        f"SWMTKN-2-{DIGEST}-{SECRET}",
        f"SWMTKN-2-2-{DIGEST}-{SECRET}",
        f"SWMTKN-1-{DIGEST[:-1]}-{SECRET}",
        f"SWMTKN-1-{DIGEST}-{SECRET[:-1]}",
        f"SWMTKN-1-{DIGEST.upper()}-{SECRET}",
        f"SWMTKN-1-{DIGEST}-{SECRET[:-1]}_",
        f"SWMTKN-1-{DIGEST}-{SECRET[:-1]}\u0661",
        f"SWMTKN-1-{'z' * 50}-{SECRET}",
        "SWMTKN-1-" + "0" * 500,
    ],
)
def test_other_texts_are_rejected(text: str) -> None:
    with pytest.raises(TokenError, match="invalid join token") as caught:
        JoinToken.parse(text)
    assert SECRET not in str(caught.value)


@given(st.text(max_size=140) | st.text(alphabet=DIGITS + "-SWMTKN", max_size=120))
def test_arbitrary_text_raises_only_token_errors(text: str) -> None:
    try:
        token = JoinToken.parse(text)
    except TokenError:
        return
    assert str(token) == text


def test_largest_digest() -> None:
    largest = base36(2**256 - 1, 50)
    assert len(largest) == 50
    assert JoinToken.parse(f"SWMTKN-1-{largest}-{SECRET}").digest == largest
