"""Serve the static files of the web page from memory, precompressed and with an ETag."""

import gzip
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web

FOLDER = Path(__file__).with_name("static")
TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".woff2": "font/woff2",
    ".LICENSE": "text/plain; charset=utf-8",
}
SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True, slots=True)
class StaticFile:
    """A static file that is held in memory, both uncompressed and gzip-compressed."""

    content_type: str
    plain: bytes
    compressed: bytes
    etag: str

    def answer(self, request: web.BaseRequest) -> web.Response:
        """Return an HTTP response with this static file of the web page.

        The status is 304 if the browser's cached copy is current.
        """
        headers = SECURITY_HEADERS | {
            "Content-Type": self.content_type,
            "ETag": self.etag,
            "Cache-Control": "no-cache",
            "Vary": "Accept-Encoding",
        }
        if request.headers.get("If-None-Match") == self.etag:
            return web.Response(status=304, headers=headers)
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=self.compressed, headers=headers | {"Content-Encoding": "gzip"})
        return web.Response(body=self.plain, headers=headers)


def load_files() -> Mapping[str, StaticFile]:
    """Read all static files of the web page, and return them keyed by URL path."""
    found = {}
    for path in FOLDER.rglob("*"):
        if path.suffix in TYPES:
            data = path.read_bytes()
            etag = f'W/"{hashlib.sha256(data).hexdigest()[:16]}"'
            name = path.relative_to(FOLDER).as_posix().removesuffix("index.html")
            found[f"/{name}"] = StaticFile(TYPES[path.suffix], data, gzip.compress(data, 6), etag)
    return found
