from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmctl.ui.patch import merge_patch

objects = st.recursive(
    st.integers() | st.text(max_size=3) | st.lists(st.integers(), max_size=2),
    lambda values: st.dictionaries(st.sampled_from("abcd"), values, max_size=4),
    max_leaves=12,
)
documents = st.dictionaries(st.sampled_from("abcd"), objects, max_size=4)


def _apply(target: object, patch: object) -> object:
    """RFC 7386, section 2."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = _apply(merged.get(key), value)
    return merged


@given(documents, documents)
def test_a_patch_turns_one_document_into_the_other(
    old: dict[str, object], new: dict[str, object]
) -> None:
    assert _apply(old, merge_patch(old, new)) == new
    assert merge_patch(new, new) == {}
