"""Caches the results of a function whose argument is a text that a user can choose."""

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import TypeVar

T = TypeVar("T")


def cache_short_texts(
    count: int, *, max_length: int = 512
) -> Callable[[Callable[[str], T]], Callable[[str], T]]:
    """Return a decorator like `lru_cache(count)` that skips long texts, which would fill the memory."""

    def decorate(function: Callable[[str], T]) -> Callable[[str], T]:
        cached = lru_cache(count)(function)

        @wraps(function)
        def call(text: str) -> T:
            return cached(text) if len(text) <= max_length else function(text)

        return call

    return decorate
