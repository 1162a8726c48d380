"""Hypothesis strategies for the properties of AMQP messages."""

from __future__ import annotations

from datetime import datetime

from hypothesis import strategies as st

keys = st.text(st.characters(exclude_categories=("Cs",)), max_size=60)
texts = st.text(st.characters(exclude_categories=("Cs",)), max_size=200)
scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    texts,
    st.binary(max_size=200),
    st.decimals(allow_nan=False, allow_infinity=False, places=2, min_value=0, max_value=10_000_000),
    st.datetimes(min_value=datetime(1970, 1, 2), max_value=datetime(2100, 1, 1)),
)
values = st.recursive(
    scalars,
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(keys, inner, max_size=4)),
    max_leaves=12,
)
short = texts.filter(lambda text: len(text.encode()) <= 255)
messages = st.fixed_dictionaries(
    {},
    optional={
        "content_type": short,
        "content_encoding": short,
        "application_headers": st.dictionaries(keys, values, max_size=12),
        "delivery_mode": st.integers(0, 255),
        "priority": st.integers(0, 255),
        "correlation_id": short,
        "reply_to": short,
        "expiration": short,
        "message_id": short,
        "timestamp": st.integers(0, 2**64 - 1),
        "type": short,
        "user_id": short,
        "app_id": short,
        "cluster_id": short,
    },
)
