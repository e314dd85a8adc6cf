"""
Errors in `all` and `exists`: an item that decides the result outweighs others' errors (CEL's language definition, "Macros").

The library stops at the first error, and only its `||` drops one. An expression that has failed is therefore evaluated
again, in a form that hands each item's verdict past an `|| true`.
"""

from collections.abc import Callable, Mapping
from typing import Any

UNDECIDED = {"all": "true", "exists": "false"}
"""The verdict with which a loop goes on."""


def lenient_predicate(macro: str, loop: int, *, predicate: str) -> str:
    """Wrap the predicate of `all` or `exists` so that an error is recorded under the number `loop`."""
    return f"(__put__({loop}, {predicate}) || true) && __take__({loop}, {UNDECIDED[macro]})"


def lenient_result(macro: str, loop: int) -> str:
    """Return the suffix for a lenient loop that fails if an error was recorded and no item was decisive."""
    return f".__result__({loop}, {UNDECIDED[macro]})[0]"


def lenient_functions() -> Mapping[str, Callable[..., Any]]:
    """Return what lenient loops call, for one evaluation."""
    verdicts: dict[int, Any] = {}
    failed: set[int] = set()

    def put(loop: int, verdict: Any) -> bool:
        verdicts[loop] = verdict
        return True

    def take(loop: int, undecided: Any) -> Any:
        if loop not in verdicts:
            failed.add(loop)
        return verdicts.pop(loop, undecided)

    def result(value: Any, loop: int, undecided: Any) -> list[Any]:
        # Taking the item of an empty list is an error that the library does not log.
        unknown = loop in failed and value == undecided
        failed.discard(loop)
        return [] if unknown else [value]

    return {"__put__": put, "__take__": take, "__result__": result}
