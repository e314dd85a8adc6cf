"""Routes requests of nodes to their handlers, by subject."""

import logging
from collections.abc import Awaitable, Callable, Mapping

from edgekube.lib.errors import EdgekubeError
from edgekube.transport.wire import Reply, Request

log = logging.getLogger(__name__)

RequestHandler = Callable[[str, bytes], Awaitable[bytes]]
"""Answers a node's question; raises StatusError when it may not ask."""


class NodeRequestRouter:
    """Answers requests of nodes."""

    def __init__(self, subjects: Mapping[str, RequestHandler]) -> None:
        self._handlers = dict(subjects)

    def register(self, subject: str, handler: RequestHandler) -> None:
        """Answer one more subject."""
        self._handlers[subject] = handler

    async def handle(self, node: str, request: Request) -> Reply:
        """Return the answer, also when it is a refusal."""
        answer = self._handlers.get(request.subject)
        if answer is None:
            return Reply(request.id, f"unknown subject {request.subject[:64]!r}", b"")
        try:
            return Reply(request.id, "", await answer(node, request.body))
        except EdgekubeError as error:
            return Reply(request.id, str(error), b"")
        except Exception:
            # Whatever one node asks must not end the hub, which answers all.
            log.exception("request %r of node %s", request.subject[:64], node)
            return Reply(request.id, "internal error; see the server's log", b"")
