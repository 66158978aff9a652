"""Determines which fast path optimisations are safe on the running kernel."""

from __future__ import annotations

import enum
import platform
import re

from agent.linux.rtnetlink import Link


class Ability(enum.IntFlag):
    """Kernel capabilities that the BPF programs can use. The values must match ``cache.h``.

    Attributes:
        DIRECT_FROM_PORT: an interface counts the packets that ``bpf_redirect_peer`` delivers to
            it, which ``docker stats`` relies on.
        DIRECT_FROM_UNDERLAY: in addition, a packet keeps no connection tracking entry that it got
            on the way up, as in a bridge with ``br_netfilter`` before commit c4327229.
        CLEARS_TUNNEL_STATE: ``BPF_F_ADJ_ROOM_DECAP_L4_UDP`` exists, so merged segments can be
            forwarded after a program has decapsulated them.
    """

    DIRECT_FROM_PORT = 1
    DIRECT_FROM_UNDERLAY = 2
    CLEARS_TUNNEL_STATE = 4


def abilities(underlay: Link | None) -> Ability:
    release = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
    is_plain = underlay is not None and underlay.kind in {"", "veth", "bond"}
    since = {
        Ability.DIRECT_FROM_PORT: (6, 7),
        Ability.DIRECT_FROM_UNDERLAY: (6, 7) if is_plain else (6, 15),
        Ability.CLEARS_TUNNEL_STATE: (7, 3),
    }
    return Ability(sum(ability for ability, first in since.items() if release >= first))
