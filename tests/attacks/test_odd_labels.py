"""Attack: the value of a label makes its parser crash, or run for minutes."""

import contextlib

import pytest

from manager.cluster.annotations import MAX_LABEL
from swarm.errors import InvalidArgumentError
from swarm.settings.labels import LABELS

DISTINCT = "".join(map(chr, range(0x20000, 0x20000 + MAX_LABEL)))
FILLINGS = ["1", "²", "\0", " ", "a/", "a.", "../", ",", ":", "1h", "1-", DISTINCT]
FORMS = [
    "{}",
    "{}s",
    "/dev/a:{}",
    "10.0.0.0/{}",
    "80 from {}",
    "80 to {}",
    "* * * * {}",
    "Europe/{}",
]


@pytest.mark.long
@pytest.mark.parametrize("label", LABELS, ids=lambda label: label.key)
def test_a_value_is_accepted_or_refused(label):
    keys = [label.key + suffix for suffix in ("", ".1", ".a") if label.matches(label.key + suffix)]
    for length in (1, 200, 5000, MAX_LABEL):
        for filling in FILLINGS:
            text = (filling * (length // len(filling) + 1))[:length]
            pairs = [(key, form.format(text)) for key in keys for form in FORMS]
            for key, value in [*pairs, (f"{label.key}.{text}", "1")]:
                if label.matches(key):
                    with contextlib.suppress(InvalidArgumentError):
                        label.parse(key, value)
