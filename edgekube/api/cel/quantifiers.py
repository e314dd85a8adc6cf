"""
Errors in `all` and `exists`: an item that decides the result outweighs others' errors (CEL's language definition, "Macros").

The library stops at the first error, and only its `||` drops one. An expression that has failed is therefore evaluated
again, in a form that hands each item's verdict past an `|| true`.
"""

from collections.abc import Callable, Mapping
from typing import Any

UNDECIDED = {"all": "true", "exists": "false"}
"""The verdict with which a loop goes on."""


def lenient_loop(macro: str, loop: int) -> tuple[str, str, str]:
    """Return the texts before a predicate, after it and after its loop, which has the number `loop`."""
    arguments = f"{loop}, {UNDECIDED[macro]}"
    return f"(__put__({loop}, ", f") || true) && __take__({arguments})", f".__result__({arguments})[0]"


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
