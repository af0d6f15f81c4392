"""Hypothesis strategies for the values of a configuration."""

from hypothesis import strategies as st

TEXT = st.text() | st.sampled_from(["5", "true", '"x"', "[]", "1e999", " 1"])
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
NAMES = st.sampled_from(["a", "b", "", "/api/orders", "a/b"]) | st.text(max_size=3)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | FLOATS | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)
MAPS = st.dictionaries(NAMES, JSON, max_size=3)
