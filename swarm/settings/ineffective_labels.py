"""Refuses labels that are meant for Overswarm, but that no node would apply.

These checks are for new input. A label that is already stored keeps its meaning.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.model import NetworkSpec
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.bridging import asks_for_bridge
from swarm.settings.label_spelling import correction, has_our_prefix, meant_setting, names_overswarm
from swarm.settings.labels import PREFIX, Place, find
from swarm.settings.policy import ALLOW, MODE, OUTBOUND

_RESTRICTIONS: Final = frozenset({CLIENTS, PUBLISH, ALLOW, OUTBOUND, MODE})


def label_errors(labels: Mapping[str, str], place: Place | None) -> Iterator[tuple[str, str]]:
    """Yield the key and the error of each label that is meant as a setting, but is none.

    If ``place`` is None, no setting is valid.
    """
    for key, value in sorted(labels.items()):
        label = find(key, place) if place else None
        if label is None:
            if error := _key_error(key, value, place):
                yield key, error
        elif not label.is_setting(key, value):
            try:
                label.parse(key, value)
            except InvalidArgumentError as invalid:
                yield key, str(invalid)
        elif label.needs and label.needs not in labels:
            yield key, f"label {key} would have no effect: add {label.needs}, or remove it"


def resembles_restriction(key: str, value: str) -> bool:
    """Return whether a label is meant to refuse connections, however it is spelt."""
    meant = meant_setting(key, value)
    return meant is not None and meant.key in _RESTRICTIONS and names_overswarm(key, value)


def _key_error(key: str, value: str, place: Place | None) -> str:
    """Return the error for a key that is not valid in ``place``, unless it is another tool's."""
    meant = meant_setting(key, value)
    if meant and (has_our_prefix(key) or resembles_restriction(key, value)):
        reason = correction(key, value, meant, place)
    elif key.lower().startswith(PREFIX):
        reason = "there is no such setting; give your own labels another prefix"
    else:
        return ""
    return f"label {key[:80]!r} would have no effect: {reason}"


def check_labels(
    labels: Mapping[str, str], place: Place | None, accepted: Collection[tuple[str, str]] = ()
) -> None:
    """Raise InvalidArgumentError for an ineffective label that is not among ``accepted``."""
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
