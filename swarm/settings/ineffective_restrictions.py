"""Refuses restrictions that would admit everything, because no node would apply them.

These checks are for new input. What an earlier release has stored keeps its meaning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.model import NetworkSpec
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.bridging import asks_for_bridge
from swarm.settings.label_spelling import correction, is_in_our_namespace, meant_setting
from swarm.settings.labels import Place, find
from swarm.settings.policy import ALLOW, MODE, OUTBOUND

_RESTRICTIONS: Final = frozenset({CLIENTS, PUBLISH, ALLOW, OUTBOUND, MODE})
_OTHER_WORDS: Final = re.compile(r"overswarm\.(?:publishe[dr]|client\.\D+)")
"""Matches keys that only look like a restriction, such as ``overswarm.client.version``."""


def label_errors(labels: Mapping[str, str], place: Place | None) -> Iterator[tuple[str, str]]:
    """Yield the key and the error of each label that is meant as a restriction, but is none.

    If ``place`` is None, no setting is valid.
    """
    for key, value in sorted(labels.items()):
        label = find(key, place) if place else None
        if label is None:
            meant = meant_setting(key, value)
            is_ours = is_in_our_namespace(key, value) and not _OTHER_WORDS.fullmatch(key)
            if meant and meant.key in _RESTRICTIONS and is_ours:
                reason = correction(key, value, meant, place)
                yield key, f"label {key[:80]!r} would restrict nothing: {reason}"
        elif label.key in _RESTRICTIONS and not label.is_setting(key, value):
            try:
                label.parse(key, value)
            except InvalidArgumentError as error:
                yield key, str(error)


def check_labels(
    labels: Mapping[str, str], place: Place | None, accepted: Collection[tuple[str, str]] = ()
) -> None:
    """Raise InvalidArgumentError for an ineffective restriction that is not among ``accepted``."""
    for key, error in label_errors(labels, place):
        if (key, labels[key]) not in accepted:
            raise InvalidArgumentError(error)


def check_mode(network: NetworkSpec) -> None:
    """Raise InvalidArgumentError if a network that gets rules has no explicit policy mode."""
    if MODE in network.annotations.labels:
        return
    name = network.annotations.name
    advice = (
        f"run 'swarm network update --policy enforce {name}', or give a new network the label"
        f" {MODE}=enforce; 'audit' and 'open' accept rules without enforcing them"
    )
    if asks_for_bridge(network):
        advice = (
            f"a bridged one can only be open, so run 'swarm network update --policy open {name}'"
        )
    raise InvalidArgumentError(
        f"the rules would refuse nobody on network {name}, which has no policy: {advice}"
    )
