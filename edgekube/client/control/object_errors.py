"""Turns an exception that one object causes into a Warning event on that object.

All caches of a process share one `ObjectErrors`, as their `errors` attribute. Controllers and change handlers
use it automatically. Code that loops over many objects wraps each of them in `isolate`.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from edgekube.api.resource import Object, key_of
from edgekube.lib.errors import EdgekubeError, leaf_exceptions

log = logging.getLogger(__name__)

REASON = "ProcessingFailed"
RecordWarning = Callable[[Object, str, str], None]
"""A function that records a Warning event. It takes the object, the component and the message."""


class ObjectsFailed(EdgekubeError):
    """A reconciler that handles many objects under one key has failed for some and handled all others.

    `requeue_after` is the value that the reconciler would have returned for the other objects.
    """

    def __init__(self, failures: Sequence[tuple[Object, Exception]], requeue_after: float | None) -> None:
        super().__init__(f"{len(failures)} objects could not be processed")
        self.failures = failures
        self.requeue_after = requeue_after


class ObjectErrors:
    """Logs the exceptions that objects cause, and passes them to the event recorders that have subscribed."""

    def __init__(self) -> None:
        self._recorders: list[RecordWarning] = []

    def subscribe(self, record: RecordWarning) -> None:
        """Call `record` for every later error."""
        self._recorders.append(record)

    def warn(self, obj: Object, problem: str, *, component: str) -> None:
        """Record a Warning event for an error that the caller has already logged."""
        for record in self._recorders:
            record(obj, component, f"{_subject(obj, component)}: {problem}")

    def report(self, obj: Object, error: Exception, *, component: str) -> None:
        """Log an unexpected exception, and record a Warning event on the object that caused it."""
        log.error("%s", _subject(obj, component), exc_info=error)
        # The event omits the text of the exception, which could quote a Secret or another user's object.
        name = type(next(leaf_exceptions(error))).__name__
        remedy = "Check the object for unusual values. The edgekube log has the details"
        self.warn(obj, f"unexpected {name}. {remedy}", component=component)

    @contextmanager
    def isolate(self, obj: Object, *, component: str) -> Iterator[None]:
        """Report an exception from the block instead of raising it, so that other objects are processed."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - `report` logs it
            self.report(obj, error, component=component)


def _subject(obj: Object, component: str) -> str:
    return f"{component} cannot process {getattr(obj, 'kind', '') or type(obj).__name__} {key_of(obj)}"
