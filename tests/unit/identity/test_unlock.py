"""Tests of unlock keys."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import InvalidArgumentError
from swarm.identity.unlock import format_unlock_key, new_unlock_key, parse_unlock_key

TEXT = "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8"


def test_text_form() -> None:
    assert format_unlock_key(bytes(range(32))) == TEXT
    assert parse_unlock_key(f" {TEXT}\n") == bytes(range(32))


@given(st.binary(min_size=32, max_size=32))
def test_parsing_reverses_formatting(key: bytes) -> None:
    assert parse_unlock_key(format_unlock_key(key)) == key


def test_new_keys_are_random() -> None:
    assert len(new_unlock_key()) == 32
    assert new_unlock_key() != new_unlock_key()


@pytest.mark.parametrize(
    "text",
    [
        "",
        TEXT.removeprefix("SWMKEY-1-"),
        TEXT.replace("-1-", "-2-"),
        TEXT[:-1],
        TEXT + "=",
        TEXT[:-2] + "-8",
        TEXT[:-1] + "é",
        TEXT[:-1] + "9",
    ],
)
def test_other_texts_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match="invalid key string") as caught:
        parse_unlock_key(text)
    assert TEXT[20:40] not in str(caught.value)
