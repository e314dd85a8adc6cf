"""The base class of edgekube's exceptions."""

from collections.abc import Iterator


class EdgekubeError(Exception):
    """The base class of all errors that edgekube raises deliberately."""


def leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the individual exceptions in a possibly nested exception group."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from leaf_exceptions(each)
    else:
        yield error
