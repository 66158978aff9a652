"""The flags that ``compose stats``, ``service stats`` and ``node stats`` share with Compose."""

from __future__ import annotations

from typing import Final

from swarmctl.cli.parsing.options import FORMAT_HELP, FunctionT, add_options, flag, option

_FLAGS: Final = (
    flag("--no-trunc", "Do not truncate output"),
    flag("--no-stream", "Print one table, and exit"),
    option("--format, form", FORMAT_HELP, default="table"),
    flag("-a, --all, with_ended", "Also show the replicas that have ended"),
)


def stats_flags(command: FunctionT) -> FunctionT:
    """Declare the fields of :class:`~swarmctl.cli.printing.stats.StatsOptions` as flags."""
    decorated: FunctionT = add_options(_FLAGS)(command)
    return decorated
