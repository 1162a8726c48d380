"""Which line a blocked event loop is blamed on."""

import re
import sys
from types import FrameType
from typing import Any

from greenworker.green.stacks import blocking_location, stack_from


def test_body_is_blamed_rather_than_the_call_method_of_its_class() -> None:
    class ContextTask:
        def __call__(self) -> str:
            return body()

    def body() -> str:
        return library()

    def library() -> str:
        return blocking_location(stack_from(sys._getframe())[:3])

    assert "(body), in " in ContextTask()()


def test_the_projects_helper_is_named_between_the_body_and_a_library() -> None:
    library: dict[str, Any] = {"__name__": "orm", "sys": sys, "stack_from": stack_from}
    exec(compile("def query(): return stack_from(sys._getframe())", "/site-packages/orm.py", "exec"), library)

    def body() -> list[FrameType]:
        return helper()

    def helper() -> list[FrameType]:
        return list(library["query"]()[:3])

    assert re.findall(r"\((\w+)\)", blocking_location(body())) == ["body", "helper", "query"]
