"""Which line a blocked event loop is blamed on."""

import sys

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
