"""Answers the requests of nodes, such as those for tokens and certificates."""

import logging
from collections.abc import Awaitable, Callable, Mapping

from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.resource import Key
from edgekube.client.control.informer import Informers
from edgekube.lib.errors import EdgekubeError
from edgekube.protocol.wire import Envelope, Reply, Request
from edgekube.server.hub.background_tasks import BackgroundTasks
from edgekube.server.hub.downlink.messenger import NodeMessenger
from edgekube.server.hub.uplink.confirmation import PendingLimit

log = logging.getLogger(__name__)

RequestHandler = Callable[[str, bytes], Awaitable[bytes]]
"""Takes a node name and a request body, and returns the reply body. Raises EdgekubeError to refuse."""
MAX_REQUESTS_PER_NODE = 64
"""The limit of concurrent requests from one node. Further requests are dropped, and the node repeats them."""


class NodeRequestRouter:
    """Passes each request from a node to the handler for that type of request (its subject)."""

    def __init__(self, subjects: Mapping[str, RequestHandler]) -> None:
        self._handlers = dict(subjects)

    def register(self, subject: str, handler: RequestHandler) -> None:
        """Set the handler for one type of node request (`subject`), replacing any previous handler."""
        self._handlers[subject] = handler

    async def handle(self, node: str, request: Request) -> Reply:
        """Return the reply to a request. Failures are returned in `Reply.error` and never raised."""
        handler = self._handlers.get(request.subject)
        if handler is None:
            return Reply(
                request.id,
                (
                    f"unknown subject {request.subject[:64]!r}: the server does not support this type of "
                    "node request"
                ),
                b"",
            )
        try:
            return Reply(request.id, "", await handler(node, request.body))
        except EdgekubeError as error:
            return Reply(request.id, str(error), b"")
        except Exception:
            # A request from one node must not terminate the hub, which serves all nodes.
            log.exception("failed to handle request %r from node %s", request.subject[:64], node)
            return Reply(request.id, "internal error; see the server's log", b"")


class NodeRequestServer:
    """Handles each request from a node in its own asyncio task, and sends the reply."""

    def __init__(
        self,
        router: NodeRequestRouter,
        informers: Informers,
        *,
        messenger: NodeMessenger,
        tasks: BackgroundTasks,
    ) -> None:
        self._router = router
        self._nodes = informers.of(NODES)
        self._messenger = messenger
        self._tasks = tasks
        self._limit = PendingLimit(MAX_REQUESTS_PER_NODE)
        self._in_progress: set[tuple[str, str, int]] = set()
        """The node, the agent's epoch and the ID of each request that is being handled."""

    def request_received(self, node: str, envelope: Envelope, request: Request) -> None:
        """Start handling a node's request in a background task.

        The request is ignored if it is already being handled, or if the node has too many requests in
        progress.

        Args:
            node: The name of the node that sent the message.
            envelope: The message's envelope. Its epoch, the node's name and the request's ID together
                identify a duplicate request.
        """
        key = (node, envelope.epoch, request.id)
        group = self._tasks.group
        if group is not None and key not in self._in_progress and self._limit.take(node):
            self._in_progress.add(key)
            task = group.create_task(self._serve(key, request), name=f"hub-request-{node}")
            # A `finally` block would not run if the task is canceled before it starts.
            task.add_done_callback(lambda _: self._release(key))

    def _release(self, key: tuple[str, str, int]) -> None:
        self._in_progress.discard(key)
        self._limit.free(key[0])

    async def _serve(self, key: tuple[str, str, int], request: Request) -> None:
        node, epoch, _ = key
        await self._nodes.synced.wait()
        if self._nodes.get(Key("", node)) is None:
            reply = Reply(request.id, f"there is no node {node}", b"")
        else:
            reply = await self._router.handle(node, request)
        self._messenger.reply(node, reply, epoch=epoch)
