"""The cache of parsed request heads."""

import pytest

from swarmctl.engineapi.transport.head import CACHED_HEADS, MAX_CACHED_HEAD, parse_head_untrusted


def parse(header="Host: a", path="/"):
    return parse_head_untrusted(f"GET {path} HTTP/1.1\r\n{header}\r\n\r\n".encode())


def test_a_head_is_kept_until_others_displace_it():
    first, _ = parse()
    assert parse()[0] is first
    for number in range(CACHED_HEADS):
        parse(path=f"/{number}")
    assert parse()[0] is not first


@pytest.mark.parametrize(
    ("header", "has_body"),
    [
        ("CONTENT-length: 1", True),
        ("Transfer-Encoding: chunked", True),
        ("Content-Length: 0", False),
        ("X-Registry-Auth: password", False),
        pytest.param(f"A: {'a' * MAX_CACHED_HEAD}", False, id="large"),
    ],
)
def test_heads_that_are_not_kept(header, has_body):
    head, parser = parse(header)
    assert (parser is not None) == has_body
    assert parse(header)[0] is not head
