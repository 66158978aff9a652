from __future__ import annotations

import pytest

from swarmctl.diagnose.bundle import redact


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("join --token SWMTKN-1-abc-def 192.0.2.1", "join --token [removed] 192.0.2.1"),
        ('"key": "SWMKEY-1-a/b+c="', '"key": "[removed]"'),
        (
            "a -----BEGIN PRIVATE KEY-----\nMIG\n-----END PRIVATE KEY----- b",
            "a [removed] b",
        ),
        ("-----BEGIN EC PRIVATE KEY-----\nMIG", "[removed]"),
        ("mysql password=x user=y", "mysql password=[removed] user=y"),
        ("-----BEGIN CERTIFICATE-----", "-----BEGIN CERTIFICATE-----"),
    ],
)
def test_secrets_are_removed(text: str, expected: str) -> None:
    assert redact(text) == expected
