"""Implements CEL's error handling for the `all` and `exists` macros.

If one list item decides the result, errors from other items must be ignored (CEL language definition,
"Macros"). The CEL library that edgekube uses stops at the first error instead. Only the library's `||`
operator can discard an error.

An expression that has failed is therefore evaluated again in a lenient form. This form wraps each predicate
in `|| true` and records the result of the predicate separately.
"""

from collections.abc import Callable, Mapping
from typing import Any

UNDECIDED = {"all": "true", "exists": "false"}
"""For each macro, the predicate result that lets the loop continue."""


def lenient_predicate(macro: str, loop: int, *, predicate: str) -> str:
    """Wrap the predicate of `all` or `exists` so that an error is recorded instead of raised.

    Args:
        macro: "all" or "exists".
        loop: A number that identifies the loop within the expression.
        predicate: The CEL source text of the predicate.
    """
    return f"(__put__({loop}, {predicate}) || true) && __take__({loop}, {UNDECIDED[macro]})"


def lenient_result(macro: str, loop: int) -> str:
    """Return the CEL source text to append to an `all` or `exists` loop that defers its errors.

    The appended text makes the loop fail if an item caused an error and no other item decided the result.
    """
    return f".__result__({loop}, {UNDECIDED[macro]})[0]"


def lenient_functions() -> Mapping[str, Callable[..., Any]]:
    """Create the CEL helper functions that let `all` and `exists` continue after an error.

    The functions keep state, so use them for one evaluation only.
    """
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
        # The caller indexes this list. An empty list causes an error that the library does not log.
        unknown = loop in failed and value == undecided
        failed.discard(loop)
        return [] if unknown else [value]

    return {"__put__": put, "__take__": take, "__result__": result}
