"""The base class of edgekube's exceptions, and functions that help to report any error."""

from collections.abc import Iterator, Sequence
from typing import TypeVar

E = TypeVar("E", bound="EdgekubeError")

MAX_LOGGED_CAUSES = 32


class EdgekubeError(Exception):
    """The base class of all errors that edgekube raises deliberately.

    Attributes:
        problem_reason: The reason in the catalog of problems whose section explains this error, or "".
            A subclass can set a default. The CLI prints the pointer after the message.
    """

    problem_reason = ""

    def __init__(self, *args: object, problem_reason: str = "") -> None:
        super().__init__(*args)
        if problem_reason:
            self.problem_reason = problem_reason


class FatalError(EdgekubeError):
    """An error that restarting one loop cannot fix. The supervisor passes it up to the top of the process."""


class LoggedCauses:
    """Lets a retry loop log each cause of a failure once per outage.

    Comparing with only the previous cause is not enough, because causes can alternate, for example between
    the servers of a cluster. Beyond `MAX_LOGGED_CAUSES`, the oldest cause is forgotten.
    """

    def __init__(self) -> None:
        self._causes: list[str] = []

    def add(self, cause: str) -> bool:
        """Remember a cause. Return True if it is new, in which case the caller logs it."""
        if cause in self._causes:
            return False
        self._causes = [*self._causes, cause][-MAX_LOGGED_CAUSES:]
        return True

    def clear(self) -> None:
        """Forget all causes, so that they are logged again."""
        self._causes.clear()


def leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the individual exceptions in a possibly nested exception group."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from leaf_exceptions(each)
    else:
        yield error


def problem_reason_of(error: BaseException | None) -> str:
    """Return the problem reason of an error or of the nearest error that caused it, or "" if none has one."""
    while error is not None:
        if isinstance(error, EdgekubeError) and error.problem_reason:
            return error.problem_reason
        error = error.__cause__
    return ""


def combine_attempts(
    errors: Sequence[Exception], error_type: type[E], *, least_relevant: Sequence[str] = ()
) -> E:
    """Return one error for the failures of an attempt and its fallbacks, so that none hides another.

    It has all their messages, and the problem reason of the first.

    Args:
        least_relevant: The reasons that are moved to the end, in this order.
    """
    ranks = {reason: rank for rank, reason in enumerate(least_relevant)}
    ordered = sorted(errors, key=lambda error: ranks.get(problem_reason_of(error), -1))
    message = "; ".join(dict.fromkeys(map(str, ordered)))
    return error_type(message, problem_reason=problem_reason_of(next(iter(ordered), None)))


def public_description(error: BaseException) -> str:
    """Describe the first error of a possible exception group, for a problem that many users can read.

    The text of a bug such as a KeyError or a ValueError is omitted, because it could quote a Secret.
    """
    first = next(leaf_exceptions(error))
    text = " ".join(str(first).split()) if isinstance(first, EdgekubeError | OSError | RuntimeError) else ""
    return f"{type(first).__name__}: {text}" if text else type(first).__name__


def release_frames(error: BaseException | None, *, keep: BaseException | None = None) -> None:
    """Drop the tracebacks of an exception that has been handled and logged, and those of its causes.

    A traceback refers to the local variables of every function that the exception has passed. If one of them
    refers back to the exception, such as a failed task or a list of errors, that is a reference cycle. All
    those variables, including request bodies, then stay in memory until a garbage collection. The standard
    library and aiohttp create such cycles too, so the loops that handle errors call this function.

    The causes themselves remain, because other tasks that await the same future receive the same exception.

    Args:
        keep: An exception that a caller is still handling. Python makes it the context of `error`, but it
            and its causes keep their tracebacks, because it may not have been logged yet.
    """
    pending = [error]
    visited = {id(keep)}
    while pending:
        if (each := pending.pop()) is not None and id(each) not in visited:
            visited.add(id(each))
            pending += (each.__cause__, each.__context__)
            each.__traceback__ = each.__context__ = None
            if isinstance(each.__cause__, BaseExceptionGroup) and each in leaf_exceptions(each.__cause__):
                each.__cause__ = None  # `raise group.exceptions[0] from group` also creates a cycle.
            if isinstance(each, BaseExceptionGroup):
                pending += each.exceptions


def suggestion(word: str, known: Sequence[str]) -> str:
    """Return a "did you mean" suffix with similar known words, or "" if none is similar."""
    from difflib import get_close_matches  # noqa: PLC0415 - only needed for errors

    similar = get_close_matches(word, known, n=3, cutoff=0.6)
    return "; did you mean " + " or ".join(similar) + "?" if similar else ""
