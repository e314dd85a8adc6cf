"""Tests of the HTTP server and its limits with raw bytes, which may be split anywhere."""

import asyncio
import contextlib
import gzip
import socket

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.apiserver.serving.bodies import UPLOADS_PER_USER
from edgekube.apiserver.serving.connection_limits import BULKY_CONNECTIONS, ConnectionLimits
from edgekube.apiserver.serving.parsing import join_headers
from edgekube.apiserver.serving.server import MAX_HEAD_BYTES
from edgekube.lib.net.connection_limit import network_of
from edgekube.store.memory import MemoryStore
from tests.support.apiserver.connections import LONG_FIELDS, MAPS, listening, request

pytestmark = pytest.mark.attack("LAN host", "holds uploads and connections")

SERVER = "edgekube.apiserver.serving.server"


def named(name):
    return msgspec.json.encode({"metadata": {"name": name}})


@pytest.fixture
async def connect(api):
    async with listening(api.server) as found:
        yield found


PLAIN = request("POST", MAPS, named("a")) + request("GET", f"{MAPS}/a") + request("DELETE", f"{MAPS}/a")


@pytest.mark.parametrize("size", [1, 7, 100, len(PLAIN)])
async def test_requests_sent_ahead_are_answered_in_order_however_they_are_cut(connect, size):
    client = await connect()
    for start in range(0, len(PLAIN), size):
        client.writer.write(PLAIN[start : start + size])
        await asyncio.sleep(0)
    answers = [await client.answer() for _ in range(3)]
    assert [code for code, _, _ in answers] == [201, 200, 200]
    assert answers[0][2] == answers[1][2]
    assert all("\r\ndate: " in headers and "no-cache, private" in headers for _, headers, _ in answers)


CHUNKED = (
    request("POST", MAPS, more="Transfer-Encoding: chunked\r\n") + b"19\r\n" + named("c") + b"\r\n0\r\n\r\n"
)


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        (CHUNKED, 201),
        (request("HEAD", MAPS), 200),
        (request("GET", MAPS, version="1.0"), 200),
        (request("GET", MAPS, more="Connection: close\r\n"), 200),
        (request("GET", MAPS, more="X: a\r\n b\r\n"), 400),
        (request("POST", MAPS, b"{}", more="Content-Length: 3\r\n"), 400),
        pytest.param(
            request("GET", MAPS, more=f"Content-Length: {'1' * 5000}\r\n"), 400, id="endless length"
        ),
        pytest.param(
            request("POST", MAPS, gzip.compress(named("z")), more="Content-Encoding: gzip\r\n"),
            400,
            id="gzip",
        ),
        pytest.param(b"GET /".ljust(MAX_HEAD_BYTES + 1, b"a"), 400, id="endless URL"),
        pytest.param(b"GET / HTTP/1.1\r\nX: ".ljust(MAX_HEAD_BYTES + 1, b"a"), 431, id="endless header"),
        pytest.param(request("GET", MAPS, more=f"X: {'a' * 300_000}\r\n"), 200, id="long header"),
        pytest.param(request("GET", MAPS, more="A: b\r\n" * 1000), 200, id="many headers"),
        pytest.param(request("GET", MAPS, more="A: b\r\n" * 2000), 400, id="too many headers"),
        (request("GET", MAPS, more="A : b\r\n"), 400),
        (request("GET", MAPS, more="A: \0\r\n"), 400),
        pytest.param(
            b"\r\n\r\n" + (b"GET / HTTP/1.1\r\n" + LONG_FIELDS)[: MAX_HEAD_BYTES + 1],
            431,
            id="after empty lines",
        ),
        pytest.param(
            b"GET /version?%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"a&" * 5000), 413, id="stranger's parameters"
        ),
        pytest.param(request("GET", f"{MAPS}?{'a&' * 5000}labelSelector=!"), 400, id="user's last parameter"),
        pytest.param(
            b"GET / HTTP/1.1\r\nHost: x\r\nImpersonate-User: %b\r\n\r\n" % (b"a" * 20_000), 413, id="quoted"
        ),
        (b"nonsense\r\n\r\n", 400),
    ],
)
async def test_unusual_second_request_gets_the_expected_status(connect, sent, code):
    client = await connect()
    client.writer.write(request("GET", "/version"))
    assert (await client.answer())[0] == 200
    client.writer.write(sent)
    assert int((await client.reader.readuntil(b"\r\n")).split()[1]) == code


async def test_first_request_with_endless_headers_is_rejected(connect):
    client = await connect()
    client.writer.write((b"GET / HTTP/1.1\r\n" + LONG_FIELDS)[: MAX_HEAD_BYTES + 1])
    assert (await client.answer())[0] == 431


async def test_size_limit_of_headers_applies_to_each_request_separately(connect):
    client = await connect()
    for _ in range(4):
        client.writer.write(request("GET", "/version", more=f"X: {'a' * (MAX_HEAD_BYTES // 2)}\r\n"))
        assert (await client.answer())[0] == 200


async def test_largest_body_may_follow_the_first_headers_at_once(connect):
    client = await connect()
    for name in "ab":
        client.writer.write(request("POST", MAPS, named(name).ljust(LARGE)))
        assert (await client.answer())[0] == 201


def test_repeated_headers_are_lines():
    fields = [(b"Impersonate-Group", b"a"), (b"impersonate-group", b"b ")]
    assert join_headers(fields) == {"impersonate-group": "a\nb"}


@given(st.lists(st.binary(max_size=9), min_size=1, max_size=20), st.integers(1, 40))
def test_a_body_is_sent_in_slices_whatever_it_is_made_of(parts, count):
    response = Response(body=parts)
    slices = [bytes(piece) for piece in response.slices(count)]
    assert b"".join(slices) == response.body == b",".join(parts)
    assert len(response.body) == response.length
    assert len(slices) <= count
    assert len(slices) > 1 or count == 1 or len(parts) == 1


class Slow(MemoryStore):
    def __init__(self):
        super().__init__()
        self.go = asyncio.Event()
        self.go.set()

    async def put(self, key, value, **more):
        await self.go.wait()
        return await super().put(key, value, **more)


async def test_a_write_is_finished_though_its_client_is_gone_or_waits_too_long(
    make_server, start, monkeypatch
):
    store = Slow()
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        async with listening(api.server) as connect:
            store.go.clear()
            gone = await connect()
            patient = await connect()
            gone.writer.write(request("POST", MAPS, named("a")))
            while not api.server.http._writes:
                await asyncio.sleep(0.001)
            gone.writer.transport.abort()
            monkeypatch.setattr(f"{SERVER}.REQUEST_TIMEOUT_SECONDS", 0.01)
            patient.writer.write(request("POST", MAPS, named("b")))
            code, _, status = await patient.answer()
            assert (code, status["reason"]) == (504, "Timeout")
            store.go.set()
            await api.server.http.close()
        names = {item["metadata"]["name"] for item in (await api.get(MAPS))["items"]}
    assert names == {"a", "b"}


@pytest.mark.parametrize("sent", [b"", b"GET / HTTP/1.1\r\nHost", request("GET", "/version")])
async def test_connection_without_a_complete_request_is_closed(make_server, start, store, monkeypatch, sent):
    monkeypatch.setattr(f"{SERVER}.IDLE_TIMEOUT_SECONDS", 0.2)
    async with start(make_server(store)) as api, listening(api.server) as connect:
        client = await connect()
        client.writer.write(sent)
        received = await client.reader.read()
    assert received.startswith(b"HTTP/1.1 200") == sent.endswith(b"\r\n\r\n")


LARGE = 3 * 1024 * 1024 - 1


def unfinished(authorization, length=LARGE):
    """A request whose body never ends."""
    head = f"POST {MAPS} HTTP/1.1\r\nHost: x\r\n{authorization}Content-Length: {length}\r\n\r\n"
    return head.encode() + b" " * 70_000


@pytest.mark.parametrize(
    ("authorization", "code"), [("", 413), ("Authorization: Bearer nonsense\r\n", 401)], ids=["none", "wrong"]
)
async def test_a_stranger_sends_no_large_body(connect, authorization, code):
    client = await connect()
    client.writer.write(unfinished(authorization))
    assert (await client.answer())[0] == code
    assert await client.reader.read() == b""


async def test_a_stranger_sends_no_large_body_in_chunks_either(connect):
    client = await connect()
    client.writer.write(f"POST {MAPS} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
    for _ in range(3):
        client.writer.write(b"8000\r\n" + b" " * 0x8000 + b"\r\n")
    assert (await client.answer())[0] == 413


async def test_one_user_sends_a_number_of_large_bodies_at_once(api, connect):
    first = [await connect() for _ in range(UPLOADS_PER_USER)]
    slots = api.server.http._bodies._uploads
    for client in first:
        client.writer.write(unfinished("Authorization: Bearer joe-token\r\n"))
    while slots["joe"] < UPLOADS_PER_USER:
        await asyncio.sleep(0.001)
    more = await connect()
    other = await connect()
    more.writer.write(unfinished("Authorization: Bearer joe-token\r\n"))
    assert (await more.answer())[0] == 429
    # Others are not concerned, and whoever ends a request makes room.
    whole = msgspec.json.encode({"metadata": {"name": "large"}, "data": {"x": "y" * 500_000}})
    other.writer.write(request("POST", MAPS, whole))
    assert (await other.answer())[0] == 201
    first[0].writer.transport.abort()
    while slots["joe"] == UPLOADS_PER_USER:
        await asyncio.sleep(0.001)
    for client in first[1:]:
        client.writer.transport.abort()
    while slots:
        await asyncio.sleep(0.001)


async def test_idle_strangers_displace_only_each_other(api, connect, monkeypatch):
    monkeypatch.setattr(api.server.http.limits.strangers, "_limit", 20)
    known = await connect()
    waiting = await connect("127.0.0.2")
    known.writer.write(request("GET", "/api/v1/namespaces/default"))
    assert (await known.answer())[0] == 200
    idle = [await connect() for _ in range(22)]
    for displaced in idle[:3]:
        with contextlib.suppress(ConnectionResetError):
            assert await displaced.reader.read() == b""
    for client in (known, waiting, idle[3], idle[-1]):
        client.writer.write(request("GET", "/api/v1/namespaces/default"))
        assert (await client.answer())[0] == 200


async def test_anonymous_request_leaves_its_connection_under_the_unauthenticated_limit():
    limits = ConnectionLimits()
    peer = ("127.0.0.2", 40000)
    transport = asyncio.Transport({"peername": peer})
    with socket.socket() as sock:
        limits.accepted(sock, peer)
        limits.authenticated(transport, ANONYMOUS)
        assert (len(limits.strangers), len(limits.users)) == (1, 0)
        limits.authenticated(transport, User("joe", ()))
        assert (len(limits.strangers), len(limits.users)) == (0, 1)


def test_addresses_that_one_machine_can_take_count_as_one():
    same = {network_of(address) for address in ("fd00::1", "fd00::ffff:1:2:3")}
    assert len(same) == 1
    assert network_of("fd00:0:0:1::1") not in same
    assert network_of("::ffff:10.0.0.1") == network_of("10.0.0.1") != network_of("10.0.0.2")


async def test_long_paths_of_strangers_are_not_remembered(api, connect):
    name = "a" * 1000
    for path in (f"/{name}", f"/api/v1/namespaces/{name}/pods"):
        client = await connect()
        client.writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert (await client.answer())[0] == 403
    assert name not in str(list(api.server.handler.filters.dispatcher._known))


@pytest.mark.parametrize("padding", [0, 30_000])
async def test_pipelining_client_that_does_not_read_responses_is_paused(api, connect, padding):
    client = await connect()
    sent = request("GET", "/version", more=f"X: {'a' * padding}\r\n")
    count = 2 * MAX_HEAD_BYTES // len(sent)
    client.writer.write(sent)
    await client.answer()
    (connection,) = api.server.http.protocols.connections
    connection.pause_writing()
    connection.data_received(sent * count)
    await client.answer()
    assert not connection.transport.is_reading()
    connection.resume_writing()
    client.writer.write(sent)
    assert [(await client.answer())[0] for _ in range(count)] == [200] * count


@pytest.mark.parametrize("authorization", ["", "Authorization: Bearer nonsense\r\n"], ids=["none", "wrong"])
async def test_unauthenticated_client_that_exceeds_its_allowance_is_disconnected(api, connect, authorization):
    client = await connect()
    while not api.server.http.protocols.connections:
        await asyncio.sleep(0.001)
    (connection,) = api.server.http.protocols.connections
    head = f"POST {MAPS} HTTP/1.1\r\nHost: x\r\n{authorization}Transfer-Encoding: chunked\r\n\r\n"
    connection.data_received(head.encode() + b"0\r\n" + LONG_FIELDS)
    assert (await client.answer())[0] == (401 if authorization else 413)
    assert await client.reader.read() == b""


@pytest.mark.parametrize("authorization", ["", "Authorization: Bearer nonsense\r\n"], ids=["none", "wrong"])
async def test_unauthenticated_request_is_the_last_on_its_connection(connect, authorization):
    client = await connect()
    client.writer.write(f"HEAD /version HTTP/1.1\r\nHost: x\r\n{authorization}\r\n".encode() * 2)
    answers = await client.reader.read()
    assert answers.count(b"HTTP/1.1 ") == answers.count(b"Connection: close") == 1


async def test_a_strangers_trailers_are_not_kept(connect):
    client = await connect()
    client.writer.write(
        b"POST /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n" + LONG_FIELDS
    )
    with contextlib.suppress(ConnectionError):
        assert (await client.reader.read())[:12] in {b"", b"HTTP/1.1 413"}


async def test_few_strangers_hold_large_heads_and_a_slow_upload_is_not_one_of_them(api, connect):
    strangers = [await connect() for _ in range(BULKY_CONNECTIONS + 1)]
    user = await connect()
    sent = request("POST", MAPS, named("slow").ljust(200_000))
    user.writer.write(sent[:-1])
    for each in strangers:
        each.writer.write(b"GET / HTTP/1.1\r\n" + LONG_FIELDS[:100_000])
    assert await strangers[-1].reader.read() == b""
    user.writer.write(sent[-1:])
    assert (await user.answer())[0] == 201
