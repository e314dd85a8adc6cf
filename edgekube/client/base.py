"""The transport interface for API requests, with bodies as raw bytes.

`client.typed.Client` adds typed objects on top of it. There are two implementations. `client.https` uses
HTTPS. `apiserver.in_process` calls the API server's handler inside the server process, and follows the same
code path as an external request without HTTP.
"""

from collections.abc import AsyncIterator, Mapping
from typing import Protocol

import msgspec

from edgekube.api.resource import AnyResource
from edgekube.client.errors import Unreachable as Unreachable  # noqa: PLC0414 - re-exported

METHODS = {
    "get": "GET",
    "list": "GET",
    "watch": "GET",
    "create": "POST",
    "update": "PUT",
    "patch": "PATCH",
    "delete": "DELETE",
    "deletecollection": "DELETE",
}
"""The HTTP method of each API verb."""


class ApiRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to the Kubernetes API.

    `verb` is get, list, create, update, patch, delete, deletecollection or watch.
    """

    verb: str
    resource: AnyResource
    namespace: str = ""
    name: str = ""
    subresource: str = ""
    query: Mapping[str, str] = msgspec.field(default_factory=dict)
    """The query parameters by their Kubernetes names, such as labelSelector, fieldManager and dryRun."""
    body: bytes = b""
    content_type: str = "application/json"


class RawWatchEvent(msgspec.Struct, frozen=True, gc=False):
    """A watch event whose object is still encoded as JSON in `raw`.

    `type` is ADDED, MODIFIED, DELETED or BOOKMARK.
    """

    type: str
    raw: bytes


class ApiTransport(Protocol):
    """The interface for sending requests to the API server.

    Both methods raise `api.errors.StatusError` for an error response and `Unreachable` if there is no
    response.
    """

    async def do(self, call: ApiRequest) -> bytes:
        """Send an API request and return the JSON body of the successful response."""
        ...

    def watch(self, call: ApiRequest) -> AsyncIterator[RawWatchEvent]:
        """Start an API watch, and yield its events until the server closes it.

        Raises:
            Expired: The requested resource version has been compacted.
        """
        ...
