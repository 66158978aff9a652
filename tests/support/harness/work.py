"""Counts work instead of timing it, so that a test of growth passes on any machine."""

import contextlib
import gc
import sys
from collections import Counter


@contextlib.contextmanager
def counting_lines():
    """Count the lines of Python that this thread executes in the block, by function."""
    lines = Counter()

    def trace(frame, event, _):
        lines[frame.f_code.co_qualname] += event == "line"
        return trace

    gc.collect()  # The finalizers of earlier tests must not count.
    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(earlier)


def assert_no_growth(small, large, added):
    """Check that a change costs less than one further line for each object that was added."""
    assert small.total() > 0
    assert large.total() - small.total() < added, (large - small).most_common(5)
