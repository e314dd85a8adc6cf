"""The messages between `edgekube image` and the agent on the same machine.

The command connects to a Unix socket in the agent's data directory, which only root can enter. That directory
is visible from the host even if the agent runs in its own Linux namespaces, as in a local test cluster. Each
connection carries one line of JSON in each direction.
"""

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.formats.decoding import decode_json

SOCKET_NAME = "images.sock"
RESPONSE_TIMEOUT_SECONDS = 1800.0
"""The timeout for the agent's response.

Loading a large archive from an SD card takes many minutes, and other archives may be queued before it.
"""


class AgentNotRunning(EdgekubeError):
    """No agent listens on the Unix socket that `edgekube image` connects to."""


class ImageCommandError(EdgekubeError):
    """The agent could not complete an `edgekube image` command."""


class ListImages(msgspec.Struct, frozen=True, tag=True):
    """Requests all images of the node."""


class ImportArchive(msgspec.Struct, frozen=True, tag=True):
    """Requests the import of an image archive from the agent's `images` folder.

    The agent loads the file named `staged`, and then renames it to `file`.
    """

    staged: str
    file: str


class RemoveImage(msgspec.Struct, frozen=True, tag=True):
    """Requests the removal of an image by name or ID.

    With `force`, the image name is removed even if pods use the image.
    """

    image: str
    force: bool = False


Request = ListImages | ImportArchive | RemoveImage


class ListedImage(msgspec.Struct, frozen=True, kw_only=True):
    """One name of an image. An image with several names is listed several times."""

    name: str
    """The full name, or "" if the image has none."""
    id: str
    size_bytes: int
    is_imported: bool = False
    pods: tuple[str, ...] = ()
    """The pods that use the image, as NAMESPACE/NAME."""


class Response(msgspec.Struct, frozen=True, kw_only=True):
    """The images that were listed, imported or removed, or else an error message."""

    images: tuple[ListedImage, ...] = ()
    warnings: tuple[str, ...] = ()
    error: str = ""


@contextlib.contextmanager
def socket_path(agent_dir: Path) -> Iterator[str]:
    """Yield a path to the agent's Unix socket for `edgekube image`.

    The path fits into the 107 bytes of a socket address (unix(7)).

    Raises:
        OSError: The agent's data directory cannot be opened.
    """
    with closing_descriptor(os.open(agent_dir, os.O_PATH | os.O_DIRECTORY)) as descriptor:
        yield f"/proc/self/fd/{descriptor}/{SOCKET_NAME}"


def send_request(agent_dir: Path, request: Request) -> Response:
    """Send a request to the agent with this data directory, and wait for the response.

    Raises:
        AgentNotRunning: The agent is stopped, or it has not joined a cluster yet.
        ImageCommandError: The request failed.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(RESPONSE_TIMEOUT_SECONDS)
        try:
            with socket_path(agent_dir) as path:
                connection.connect(path)
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise AgentNotRunning(f"the agent is not running (its data directory is {agent_dir})") from error
        line = b""
        with contextlib.suppress(OSError), connection.makefile("rb") as reader:
            connection.sendall(msgspec.json.encode(request) + b"\n")
            line = reader.readline()
    if not line.endswith(b"\n"):
        raise ImageCommandError("the agent did not respond. Check it with: sudo edgekube status")
    response = decode_json(line, Response)
    if response.error:
        raise ImageCommandError(response.error)
    return response
