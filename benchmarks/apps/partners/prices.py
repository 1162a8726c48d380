"""Code that the worker imports, and that no task uses."""


def with_tax(price: float) -> float:
    return price * 1.19
