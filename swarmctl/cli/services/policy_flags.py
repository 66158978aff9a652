"""Service options that edit the network policy rules in a service's labels."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import click

from swarmctl.cli.parsing.options import repeatable


class _Label(NamedTuple):
    option: str
    noun: str
    example: str
    key: str


_ALLOW: Final = _Label(
    "--allow", "a rule for connections from other containers", "5432 from api", "overswarm.allow"
)
_OUTBOUND: Final = _Label(
    "--outbound", "a rule for connections to the outside", "443 to any", "overswarm.outbound"
)


def policy_options(*, for_update: bool) -> list[Any]:
    """Return the option decorators for ``--allow`` and ``--outbound``."""
    options = []
    for name, noun, example, key in (_ALLOW, _OUTBOUND):
        text = f"Add {noun}, such as '{example}' (label {key})"
        option_name = f"{name}-add" if for_update else name
        options.append(repeatable(option_name, text, "RULE"))
        if for_update:
            options.append(repeatable(f"{name}-rm", f"Remove {noun}", "RULE"))
    return options


def edit_rules(spec: dict[str, Any], flags: Mapping[str, Any], suffix: str) -> None:
    """Store the policy options in a spec's labels. ``suffix`` is ``-add`` for an update.

    Removing the last rule leaves ``none``: a service must not get more rights by losing a rule.

    Raises:
        click.BadParameter: the service does not have a rule that is to be removed.
        InvalidArgumentError: a rule is invalid.
    """
    for name in (_ALLOW.option, _OUTBOUND.option):
        added = flags.get(name + suffix, ())
        removed = flags.get(f"{name}-rm", ())
        if not added and not removed:
            continue
        from swarm.settings import policy

        parse: Callable[[str], Sequence[Any]]
        if name == _ALLOW.option:
            label = policy.ALLOW
            parse = policy.parse_allow
        else:
            label = policy.OUTBOUND
            parse = policy.parse_outbound
        labels = spec["Labels"] = spec.get("Labels") or {}
        rules: dict[Any, None] = dict.fromkeys(parse(labels.get(label, "none")))
        for text in removed:
            for rule in parse(text):
                if rule not in rules:
                    raise click.BadParameter(
                        f"the service has no rule '{rule}'; it has: {policy.format_rules(rules)}",
                        param_hint=f"{name}-rm",
                    )
                del rules[rule]
        for text in added:
            rules |= dict.fromkeys(parse(text))
        labels[label] = policy.format_rules(rules)
