"""The requests that clients with a read-only certificate may make.

The list names everything that they may read. All other requests are refused, including those that a
later version of Docker's API may add. Some read-only requests are left out because they would
expose join tokens, keys or container files.
"""

from __future__ import annotations

import re
from typing import Final

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.head import Head
from swarmctl.engineapi.transport.responses import JSON_STREAM_TYPES

_PATHS: Final = """
    /_ping /version /info /events /system/df
    /nodes /nodes/NAME /services /services/NAME /services/NAME/logs /services/NAME/rollout
    /tasks /tasks/NAME /tasks/NAME/logs /logs
    /secrets /secrets/NAME /configs /configs/NAME /networks /networks/NAME /volumes /volumes/NAME
    /containers/json /containers/NAME/json /containers/NAME/logs /containers/NAME/stats
    /images/json /images/IMAGE/json /images/IMAGE/history
    /ui/ /ui/NAME
"""
_NAME: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_READABLE: Final = re.compile(
    r"(?:/v\d{1,3}\.\d{1,3})?(?:"
    + "|".join(_PATHS.split()).replace("IMAGE", f"{_NAME}(?:[/:@]{_NAME})*").replace("NAME", _NAME)
    + ")",
    re.ASCII,
)


def reading_request(head: Head) -> Head:
    """Check a read-only client's request, and return a sanitised copy to forward.

    The client's headers are dropped, since they could announce a body or ask for a tunnel. Only its
    choice among the known formats of a stream is kept.

    Raises:
        RefusedError: read-only clients may not make this request.
    """
    if head.method not in {"GET", "HEAD"} or not _READABLE.fullmatch(head.path):
        raise RefusedError(
            403, "this needs full access, which read-only certificates and browsers do not have"
        )
    headers = [(b"Host", b"swarm")]
    if accepted := head.preferred_type(JSON_STREAM_TYPES):
        headers.append((b"Accept", accepted.encode()))
    return head._replace(headers=headers)
