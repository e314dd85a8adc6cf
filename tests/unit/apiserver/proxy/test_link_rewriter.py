"""Links of proxied pages lead through the proxy again."""

import gzip

import pytest

from edgekube.apiserver.proxy.link_rewriter import PAGE_LIMIT, LinkRewriter

pytestmark = pytest.mark.attack("user", "writes little that multiplies")

PREFIX = "/api/v1/namespaces/a/services/web/proxy"
LINKS = LinkRewriter("http://10.0.0.1:80", PREFIX)


@pytest.mark.parametrize(
    ("link", "shown"),
    [
        ("/", f"{PREFIX}/"),
        ("/a?b=c#d", f"{PREFIX}/a?b=c#d"),
        ("http://10.0.0.1:80/a", f"{PREFIX}/a"),
        ("a/b", "a/b"),
        ("#top", "#top"),
        ("https://example.com/a", "https://example.com/a"),
        ("//cdn/a.js", "//cdn/a.js"),
        (f"{PREFIX}/a", f"{PREFIX}/a"),
        ("mailto:a@b", "mailto:a@b"),
    ],
)
def test_urls(link, shown):
    assert LINKS.url(link) == shown


def test_a_page_keeps_every_byte_but_its_links():
    page = """<!DOCTYPE html>
<HTML><!-- <a href="/no"> -->
<A class='x' href="/a?b=1&amp;c=2" title="href='/no'">é /no</A><img src=/i.png><form action = '/f'>
<script src="/s.js">var x = '<a href="/no">';</script><p href="/no"><br/><a href="">x</a>""".encode()
    wanted = page
    for link in (b'"/a?b', b"=/i.png", b"'/f'", b'"/s.js'):
        wanted = wanted.replace(link, link.replace(b"/", PREFIX.encode() + b"/", 1))
    assert LINKS.page(page) == wanted
    assert gzip.decompress(LINKS.packed("gzip", gzip.compress(page))) == wanted
    assert LINKS.packed("br", b"\x00\x01") == b"\x00\x01"


def test_a_page_is_not_unpacked_beyond_the_limit():
    packed = gzip.compress(b"<a href=/a>" + b" " * PAGE_LIMIT)
    assert LINKS.packed("gzip", packed) is packed


@pytest.mark.parametrize(
    "rest", [b"<a " + b"a" * 500_000 + b">", b"<a " * 100_000], ids=["name", "unfinished"]
)
def test_a_page_does_not_cost_the_square_of_its_length(rest):
    """Each would outlast the test's time limit."""
    assert LINKS.page(b"&#x; <a href=/a>" + rest) == f"&#x; <a href={PREFIX}/a>".encode() + rest


def test_megabytes_of_links_are_neither_parsed_nor_multiplied():
    rest = b" " * (1 << 20) + b"<a href=/a>" * 1000
    assert len(LINKS.page(b"<a href=/a>" + rest)) == len(f"<a href={PREFIX}/a>") + len(rest)
