"""Calls message handlers, so that a failing handler cannot affect other messages or the connection."""

import logging
from collections.abc import Callable

from edgekube.protocol.base import Message

log = logging.getLogger(__name__)


class MessageDelivery:
    """Calls message handlers, and drops a message if its handler raises an exception.

    To limit log output, a failure is logged only if the total number of failures is a power of two.
    """

    def __init__(self) -> None:
        self.failed = 0
        """The number of messages whose handler raised an exception."""

    def deliver(self, message: Message, handler: Callable[[Message], None]) -> None:
        """Call a handler with a message, and catch any exception that it raises."""
        try:
            handler(message)
        except Exception:
            self.failed += 1
            if self.failed & (self.failed - 1) == 0:
                log.exception(
                    "dropped a message on topic %s because its handler failed (%d dropped so far)",
                    message.topic,
                    self.failed,
                )
