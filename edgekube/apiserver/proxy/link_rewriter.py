"""
Rewriting of proxied links, in redirects and HTML pages, so that they lead through the proxy.

Without it a dashboard's `<script src="/app.js">` would ask the API server. The elements and attributes
are those that kube-apiserver rewrites; relative links and those to other hosts are right as they are.
"""

import gzip
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from html.parser import HTMLParser
from itertools import accumulate
from urllib.parse import unquote, urljoin, urlsplit

PAGE_LIMIT = 4 << 20
"""Bytes of HTML that are kept to rewrite its links."""
PARSED_LIMIT = 512 << 10
"""Links are looked for so far into a page: the parser holds up all other requests."""
LINK_ATTRIBUTES: Mapping[str, frozenset[str]] = {
    "a": frozenset({"href"}),
    "applet": frozenset({"codebase"}),
    "area": frozenset({"href"}),
    "audio": frozenset({"src"}),
    "base": frozenset({"href"}),
    "blockquote": frozenset({"cite"}),
    "body": frozenset({"background"}),
    "button": frozenset({"formaction"}),
    "command": frozenset({"icon"}),
    "del": frozenset({"cite"}),
    "embed": frozenset({"src"}),
    "form": frozenset({"action"}),
    "frame": frozenset({"longdesc", "src"}),
    "head": frozenset({"profile"}),
    "html": frozenset({"manifest"}),
    "iframe": frozenset({"longdesc", "src"}),
    "img": frozenset({"longdesc", "src", "usemap"}),
    "input": frozenset({"formaction", "src", "usemap"}),
    "ins": frozenset({"cite"}),
    "link": frozenset({"href"}),
    "object": frozenset({"classid", "codebase", "data", "usemap"}),
    "q": frozenset({"cite"}),
    "script": frozenset({"src"}),
    "source": frozenset({"src"}),
    "video": frozenset({"poster", "src"}),
}
_DEFAULT_PORT = re.compile(r":(80|443)$")
ATTRIBUTE = re.compile(
    # Only where a name begins: to try each of its characters takes the square of its length.
    r"""(?<![^\s"'=<>/])"""
    r"""(?P<name>[^\s"'=<>/]+)(?P<sign>\s*=\s*)(?:"(?P<double>[^"]*)"|'(?P<single>[^']*)'|(?P<bare>[^\s"'>]+))"""
)


@dataclass(frozen=True, slots=True)
class LinkRewriter:
    """Rewrites the links of one target: `base` is its scheme and host, `prefix` the proxy's path."""

    base: str
    prefix: str

    def url(self, url: str) -> str:
        """Return `url` with the proxy's prefix, if it is the target's."""
        parts = urlsplit(url)
        if (parts.netloc and f"{parts.scheme}://{parts.netloc}" != self.base) or not parts.path.startswith(
            "/"
        ):
            return url
        if parts.path.startswith(self.prefix):
            return url
        query = f"?{parts.query}" if parts.query else ""
        return self.prefix + parts.path + query + (f"#{parts.fragment}" if parts.fragment else "")

    def redirect(self, location: str, asked: str) -> str | None:
        """Return the proxy's path for the Location in an answer to the URL `asked`; None if it leads elsewhere."""
        try:
            parts = urlsplit(urljoin(asked, location))
        except ValueError:
            return None
        # Behind a proxy some servers name its address (X-Forwarded-Host) and path.
        is_prefixed = parts.path.startswith(f"{self.prefix}/")
        if not is_prefixed and f"{parts.scheme}://{parts.netloc}" not in {
            self.base,
            _DEFAULT_PORT.sub("", self.base),
        }:
            return None
        if ".." in unquote(parts.path).replace("\\", "/").split("/"):
            return None
        path = parts.path if is_prefixed else self.prefix + (parts.path or "/")
        return parts._replace(scheme="", netloc="", path=path).geturl()

    def page(self, html: bytes) -> bytes:
        """Return an HTML page with its links rewritten; every other byte stays."""
        # One character a byte: no encoding to guess, and markup is ASCII in all that are in use.
        text = html[:PARSED_LIMIT].decode("latin-1")
        finder = _Tags()
        # No close(): it reads an unfinished tag or comment again from each `<` in it (CVE-2025-6069).
        finder.feed(text)
        lines = list(
            accumulate((len(line) for line in text.split("\n")), lambda at, size: at + size + 1, initial=0)
        )
        kept: list[str] = []
        at = 0
        for (line, column), tag, written in finder.found:
            begin = lines[line - 1] + column
            kept += text[at:begin], ATTRIBUTE.sub(partial(self._attribute, LINK_ATTRIBUTES[tag]), written)
            at = begin + len(written)
        return "".join((*kept, text[at:])).encode("latin-1") + html[PARSED_LIMIT:]

    def packed(self, encoding: str, body: bytes) -> bytes:
        """Rewrite a compressed page; unchanged for encodings that are not supported, and over PAGE_LIMIT."""
        if encoding == "gzip":
            with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:
                html = file.read(PAGE_LIMIT + 1)
            return body if len(html) > PAGE_LIMIT else gzip.compress(self.page(html), compresslevel=1)
        return self.page(body) if encoding in {"", "identity"} else body

    def _attribute(self, names: frozenset[str], found: re.Match[str]) -> str:
        if found["name"].lower() not in names:
            return found[0]
        value = found["double"] or found["single"] or found["bare"] or ""
        return found[0].replace(value, self.url(value), 1) if value else found[0]


class _Tags(HTMLParser):
    """Finds start tags that may have links: position (line from 1, column from 0), name, text."""

    def __init__(self) -> None:
        # Otherwise it stops at a malformed character reference.
        super().__init__(convert_charrefs=True)
        self.found: list[tuple[tuple[int, int], str, str]] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if attrs and tag in LINK_ATTRIBUTES:
            self.found.append((self.getpos(), tag, self.get_starttag_text() or ""))
