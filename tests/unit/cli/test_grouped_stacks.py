"""``greenworker inspect stacks`` prints each distinct stack once."""

from __future__ import annotations

import io

from greenworker.cli.replies import show_replies
from greenworker.cli.terminal import Console


def test_equal_stacks_are_printed_once_with_the_commonest_first():
    stacks = ["File a\n  rare()", *["File a\n  common()"] * 50]
    reply = {str(n): {"id": str(n), "name": "shop.fetch", "age": 70.0, "stack": each} for n, each in enumerate(stacks)}
    show_replies(Console(file=(output := io.StringIO()), width=100), "stacks", {"a@host": reply})
    text = output.getvalue()
    assert (text.count("common()"), text.count("shop.fetch")) == (1, 6)
    assert text.index("and 45 more with this stack") < text.index("common()") < text.index("rare()")
