"""Builds the app of the shops, and records what the customers in each shop get from it."""

import http.client
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from edgekube.host.network.netns import run_inside
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lib.architecture import goarch
from tests.support.machines.nspawn import NAMESPACES, SITE_ADDRESS, Machine

REQUEST_INTERVAL_SECONDS = 0.2
SCRIPT = """
trap exit TERM
[ "$TAX" -ge 0 ] || exit 1
echo "v{version} $CURRENCY $TAX $PASSWORD" > /www/index.html
httpd -f -p 8080 -h /www & wait
"""
"""Serves the version and the settings. It exits if the tax is not a number."""


def build(folder: Path, version: int) -> bytes:
    """Return the archive of the image `till:VERSION`."""
    archive = folder / "till.tar"
    write_archive(
        archive,
        f"till:{version}",
        binary=Path(shutil.which("busybox")),
        applets=("sh", "httpd"),
        files={"www/version": str(version).encode()},
        command=("sh", "-c", SCRIPT.format(version=version)),
        architecture=goarch(),
    )
    return archive.read_bytes()


def response(board: Machine) -> str:
    """Return the app's response to a client in the board's shop, or "" if the request fails."""

    def request():
        try:
            with closing(http.client.HTTPConnection(SITE_ADDRESS, 8080, timeout=10)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().read().decode().strip()
        except (OSError, http.client.HTTPException):
            return ""

    return run_inside(NAMESPACES / board.router, request)


@contextmanager
def customers(boards: Sequence[Machine]) -> Iterator[dict[Machine, set[str]]]:
    """Send requests in each shop during the block, and collect the different responses of each board."""
    responses = {board: set() for board in boards}
    stop = threading.Event()

    def send_requests(board):
        while not stop.wait(REQUEST_INTERVAL_SECONDS):
            responses[board].add(response(board))

    with ThreadPoolExecutor(len(boards)) as pool:
        loops = pool.map(send_requests, boards)
        try:
            yield responses
        finally:
            stop.set()
        list(loops)
