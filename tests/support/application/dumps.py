"""Restores the dumps of the example's backup job into a scratch database."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from support.application.client import Client
from support.application.stack import NAME, Stack

_VOLUME = f"{NAME}_dumps"
_RESTORE = """
{ initdb --auth=trust --no-sync && pg_ctl start --options=-F --log=/tmp/log; } >&2
for dump in $(find /dumps -name '*.dump'); do
  psql -qc 'DROP TABLE IF EXISTS orders'
  pg_restore --exit-on-error --no-owner --dbname=postgres $dump
  psql -qc 'CREATE TABLE IF NOT EXISTS orders (number bigint)'  # a dump from before the first order
  echo $(basename $dump .dump) $(psql -Atc 'SELECT number FROM orders')
done
"""


@dataclass(frozen=True)
class Dump:
    began: float
    rows: set[int]


def restore(stack: Stack, sockets: Iterable[Path]) -> dict[str, Dump]:
    """Restore all dumps on the hosts with these Docker sockets; return them by task id."""
    dumps = {}
    for socket in sockets:
        if _VOLUME not in stack.docker("volume", "ls", "-q", socket=socket).split():
            continue
        output = stack.docker(
            *("run", "--rm", "--network=none", "--user=postgres", "--log-driver=none"),
            *(f"--volume={_VOLUME}:/dumps:ro", stack.postgres, "sh", "-ec", _RESTORE),
            socket=socket,
        )
        for name, *rows in map(str.split, output.splitlines()):
            began, task = name.split("-")
            dumps[task] = Dump(datetime.fromisoformat(f"{began}Z").timestamp(), set(map(int, rows)))
    return dumps


def problems(dumps: dict[str, Dump], complete: Iterable[str], client: Client) -> list[str]:
    """Check that each complete task left a dump, and each dump has the rows from before it."""
    return [f"the complete task {task} left no dump" for task in complete if task not in dumps] + [
        f"the dump of task {task} lacks {len(missing)} acknowledged rows"
        for task, dump in dumps.items()
        if (missing := client.acknowledged(before=dump.began) - dump.rows)
    ]
