"""The type variables of tasks, signatures and results.

The defaults apply to ``Task`` and ``AsyncResult`` without type arguments. Python supports them only from 3.13, both at
run time and in the syntax for type parameters, so these classes still derive from ``Generic``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import ParamSpec, TypeVar

    Arguments = ParamSpec("Arguments", default=...)
    Returned_co = TypeVar("Returned_co", covariant=True, default=Any)  # the task's result
    Called_co = TypeVar("Called_co", covariant=True, default=Returned_co)  # what a direct call returns
else:
    from typing import ParamSpec, TypeVar

    Arguments = ParamSpec("Arguments")
    Returned_co = TypeVar("Returned_co", covariant=True)
    Called_co = TypeVar("Called_co", covariant=True)
