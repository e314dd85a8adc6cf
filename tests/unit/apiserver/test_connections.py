"""Tests of the HTTP server and its limits. The tests send raw bytes, which may be split at any position."""

import asyncio
import contextlib
import gc
import gzip
import socket
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.apiserver.base.user import ANONYMOUS, User
from edgekube.apiserver.serving.bodies import UPLOADS_PER_USER, BodyReader
from edgekube.apiserver.serving.connection_limits import BULKY_CONNECTIONS, ConnectionLimits
from edgekube.apiserver.serving.parsing import join_headers
from edgekube.apiserver.serving.responses import _body_pieces
from edgekube.apiserver.serving.server import MAX_HEAD_BYTES
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.lib.net.connection_limit import network_of
from tests.support.apiserver.connections import LONG_FIELDS, MAPS, listening, request

pytestmark = pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")

SERVER = "edgekube.apiserver.serving.server"


def named_object(name):
    return msgspec.json.encode({"metadata": {"name": name}})


@pytest.fixture
async def connect(api):
    async with listening(api.server) as found:
        yield found


PIPELINED_REQUESTS = (
    request("POST", MAPS, named_object("a")) + request("GET", f"{MAPS}/a") + request("DELETE", f"{MAPS}/a")
)


@pytest.mark.parametrize("size", [1, 7, 100, len(PIPELINED_REQUESTS)])
async def test_pipelined_http_requests_are_answered_in_order_regardless_of_packet_boundaries(connect, size):
    client = await connect()
    for start in range(0, len(PIPELINED_REQUESTS), size):
        client.writer.write(PIPELINED_REQUESTS[start : start + size])
        await asyncio.sleep(0)
    responses = [await client.answer() for _ in range(3)]
    assert [code for code, _, _ in responses] == [201, 200, 200]
    assert responses[0][2] == responses[1][2]
    assert all("\r\ndate: " in headers and "no-cache, private" in headers for _, headers, _ in responses)


CHUNKED = (
    request("POST", MAPS, more="Transfer-Encoding: chunked\r\n")
    + b"19\r\n"
    + named_object("c")
    + b"\r\n0\r\n\r\n"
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
            request("POST", MAPS, gzip.compress(named_object("z")), more="Content-Encoding: gzip\r\n"),
            400,
            id="gzip",
        ),
        pytest.param(b"GET /".ljust(MAX_HEAD_BYTES + 1, b"a"), 431, id="endless URL"),
        pytest.param(b"GET / HTTP/1.1\r\nX: ".ljust(MAX_HEAD_BYTES + 1, b"a"), 431, id="endless header"),
        pytest.param(request("GET", MAPS, more=f"X: {'a' * 65_536}\r\n"), 200, id="long header"),
        pytest.param(request("GET", MAPS, more=f"X: {'a' * 80_000}\r\n"), 431, id="too long header"),
        pytest.param(request("GET", MAPS, more=f"X: \U0001f600{'a' * 20_000}\r\n"), 431, id="wide header"),
        pytest.param(request("GET", MAPS, more="A: b\r\n" * 500), 200, id="many headers"),
        pytest.param(request("GET", MAPS, more="A: b\r\n" * 2000), 431, id="too many headers"),
        (request("GET", MAPS, more="A : b\r\n"), 400),
        (request("GET", MAPS, more="A: \0\r\n"), 400),
        pytest.param(
            b"\r\n\r\n" + (b"GET / HTTP/1.1\r\n" + LONG_FIELDS)[: MAX_HEAD_BYTES + 1],
            431,
            id="after empty lines",
        ),
        pytest.param(
            b"GET /version?%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"a&" * 5000),
            413,
            id="many parameters from anonymous client",
        ),
        pytest.param(
            request("GET", f"{MAPS}?{'a&' * 5000}labelSelector=!"),
            400,
            id="invalid last parameter from authenticated client",
        ),
        pytest.param(
            b"GET / HTTP/1.1\r\nHost: x\r\nImpersonate-User: %b\r\n\r\n" % (b"a" * 20_000), 413, id="quoted"
        ),
        (b"nonsense\r\n\r\n", 400),
    ],
)
async def test_unusual_http_request_on_a_reused_connection_gets_the_expected_status_code(connect, sent, code):
    client = await connect()
    client.writer.write(request("GET", "/version"))
    assert (await client.answer())[0] == 200
    client.writer.write(sent)
    assert int((await client.reader.readuntil(b"\r\n")).split()[1]) == code


async def test_oversized_headers_in_the_first_request_of_a_connection_get_431(connect):
    client = await connect()
    client.writer.write((b"GET / HTTP/1.1\r\n" + LONG_FIELDS)[: MAX_HEAD_BYTES + 1])
    assert (await client.answer())[0] == 431


async def test_http_header_size_limit_applies_to_each_request_separately(connect):
    client = await connect()
    for _ in range(8):
        client.writer.write(request("GET", "/version", more=f"X: {'a' * (MAX_HEAD_BYTES // 5)}\r\n"))
        assert (await client.answer())[0] == 200


async def test_body_of_maximum_size_is_accepted_when_sent_together_with_the_headers(connect):
    client = await connect()
    for name in "ab":
        client.writer.write(request("POST", MAPS, named_object(name).ljust(LARGE_BODY_BYTES)))
        assert (await client.answer())[0] == 201


def test_values_of_a_repeated_header_are_joined_with_newlines():
    fields = [(b"Impersonate-Group", b"a"), (b"impersonate-group", b"b ")]
    assert join_headers(fields) == {"impersonate-group": "a\nb"}


@given(st.lists(st.binary(max_size=9), min_size=1, max_size=20), st.integers(1, 40))
def test_http_response_split_into_chunks_reassembles_to_the_complete_body(parts, size):
    response = Response(body=parts)
    slices = [bytes(piece) for piece in _body_pieces(response, size)]
    assert b"".join(slices) == response.body == b",".join(parts)
    assert len(response.body) == response.length
    assert all(len(piece.replace(b",", b"")) <= size + max(map(len, parts)) for piece in slices)


class BlockingStore(MemoryStore):
    """A store whose writes block while the `writable` event is not set."""

    def __init__(self):
        super().__init__()
        self.writable = asyncio.Event()
        self.writable.set()

    async def put(self, key, value, **more):
        await self.writable.wait()
        return await super().put(key, value, **more)


async def test_api_server_finishes_a_started_write_after_client_disconnects_or_request_times_out(
    make_server, start, monkeypatch
):
    store = BlockingStore()
    async with start(make_server(store)) as api:
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        async with listening(api.server) as connect:
            store.writable.clear()
            disconnected = await connect()
            timed_out = await connect()
            disconnected.writer.write(request("POST", MAPS, named_object("a")))
            while not api.server.http._writes:
                await asyncio.sleep(0.001)
            disconnected.writer.transport.abort()
            monkeypatch.setattr(f"{SERVER}.REQUEST_TIMEOUT_SECONDS", 0.01)
            timed_out.writer.write(request("POST", MAPS, named_object("b")))
            code, _, status = await timed_out.answer()
            assert (code, status["reason"]) == (504, "Timeout")
            store.writable.set()
            await api.server.http.close()
        names = {item["metadata"]["name"] for item in (await api.get(MAPS))["items"]}
    assert names == {"a", "b"}


@pytest.mark.parametrize(
    ("method", "options", "outlasts_client"),
    [("POST", {}, True), ("DELETE", {}, True), ("GET", {}, False), ("POST", {"is_cancelable": True}, False)],
)
async def test_route_that_changes_something_outlasts_its_client_but_not_the_server(
    api, connect, method, options, outlasts_client
):
    running = asyncio.Queue()

    async def handle(_request):
        running.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    api.server.routes.add(Route(method, "/job", handler=handle, allow=Audience.ADMINISTRATORS, **options))
    client = await connect()
    client.writer.write(request(method, "/job"))
    job = await running.get()
    (connection,) = api.server.http.protocols.connections
    serving = connection._task_handler
    client.writer.transport.abort()
    await asyncio.wait([serving])
    assert job.done() != outlasts_client
    await api.server.http.close()
    assert job.done()


@pytest.mark.parametrize("sent", [b"", b"GET / HTTP/1.1\r\nHost", request("GET", "/version")])
async def test_api_server_closes_connection_that_sends_no_complete_request_within_the_idle_timeout(
    make_server, start, store, monkeypatch, sent
):
    monkeypatch.setattr(f"{SERVER}.IDLE_TIMEOUT_SECONDS", 0.2)
    async with start(make_server(store)) as api, listening(api.server) as connect:
        client = await connect()
        client.writer.write(sent)
        received = await client.reader.read()
    assert received.startswith(b"HTTP/1.1 200") == sent.endswith(b"\r\n\r\n")


LARGE_BODY_BYTES = 3 * 1024 * 1024 - 1


def incomplete_request(authorization, length=LARGE_BODY_BYTES):
    """Return a request whose body is shorter than its Content-Length header announces."""
    head = f"POST {MAPS} HTTP/1.1\r\nHost: x\r\n{authorization}Content-Length: {length}\r\n\r\n"
    return head.encode() + b" " * 70_000


@pytest.mark.parametrize(
    ("authorization", "code"), [("", 413), ("Authorization: Bearer nonsense\r\n", 401)], ids=["none", "wrong"]
)
async def test_large_body_from_unauthenticated_client_is_rejected(connect, authorization, code):
    client = await connect()
    client.writer.write(incomplete_request(authorization))
    assert (await client.answer())[0] == code
    assert await client.reader.read() == b""


async def test_large_chunked_body_from_unauthenticated_client_is_rejected(connect):
    client = await connect()
    client.writer.write(f"POST {MAPS} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
    for _ in range(3):
        client.writer.write(b"8000\r\n" + b" " * 0x8000 + b"\r\n")
    assert (await client.answer())[0] == 413


async def test_concurrent_large_uploads_are_limited_per_user(api, connect):
    first = [await connect() for _ in range(UPLOADS_PER_USER)]
    slots = api.server.http._bodies._uploads
    for client in first:
        client.writer.write(incomplete_request("Authorization: Bearer joe-token\r\n"))
    while slots["joe"] < UPLOADS_PER_USER:
        await asyncio.sleep(0.001)
    excess = await connect()
    other = await connect()
    excess.writer.write(incomplete_request("Authorization: Bearer joe-token\r\n"))
    assert (await excess.answer())[0] == 429
    # Other users are not affected, and a request that ends frees its slot.
    body = msgspec.json.encode({"metadata": {"name": "large"}, "data": {"x": "y" * 500_000}})
    other.writer.write(request("POST", MAPS, body))
    assert (await other.answer())[0] == 201
    first[0].writer.transport.abort()
    while slots["joe"] == UPLOADS_PER_USER:
        await asyncio.sleep(0.001)
    for client in first[1:]:
        client.writer.transport.abort()
    while slots:
        await asyncio.sleep(0.001)


async def test_api_server_closes_only_idle_unauthenticated_connections_at_its_connection_limit(
    api, connect, monkeypatch
):
    monkeypatch.setattr(api.server.http.limits.unauthenticated, "_limit", 20)
    authenticated = await connect()
    waiting = await connect("127.0.0.2")
    authenticated.writer.write(request("GET", "/api/v1/namespaces/default"))
    assert (await authenticated.answer())[0] == 200
    idle = [await connect() for _ in range(22)]
    for evicted in idle[:3]:
        with contextlib.suppress(ConnectionResetError):
            assert await evicted.reader.read() == b""
    for client in (authenticated, waiting, idle[3], idle[-1]):
        client.writer.write(request("GET", "/api/v1/namespaces/default"))
        assert (await client.answer())[0] == 200


async def test_connection_still_counts_as_unauthenticated_after_an_anonymous_request():
    limits = ConnectionLimits()
    peer = ("127.0.0.2", 40000)
    transport = asyncio.Transport({"peername": peer})
    with socket.socket() as sock:
        limits.accepted(sock, peer)
        limits.authenticated(transport, ANONYMOUS)
        assert (len(limits.unauthenticated), len(limits.users)) == (1, 0)
        limits.authenticated(transport, User("joe", ()))
        assert (len(limits.unauthenticated), len(limits.users)) == (0, 1)


def test_connection_limits_count_addresses_in_one_ipv6_subnet_as_one_client():
    same = {network_of(address) for address in ("fd00::1", "fd00::ffff:1:2:3")}
    assert len(same) == 1
    assert network_of("fd00:0:0:1::1") not in same
    assert network_of("::ffff:10.0.0.1") == network_of("10.0.0.1") != network_of("10.0.0.2")


async def test_flow_control_does_not_cache_long_url_paths_from_unauthenticated_clients(api, connect):
    name = "a" * 1000
    for path in (f"/{name}", f"/api/v1/namespaces/{name}/pods"):
        client = await connect()
        client.writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert (await client.answer())[0] == 403
    assert name not in str(list(api.server.handler.filters.dispatcher._classifications))


@pytest.mark.parametrize(("total_bytes", "is_served"), [(8192, True), (2 * MAX_HEAD_BYTES, False)])
async def test_client_that_does_not_read_responses_may_pipeline_little(api, connect, total_bytes, is_served):
    client = await connect()
    sent = request("GET", "/version")
    count = total_bytes // len(sent)
    client.writer.write(sent)
    await client.answer()
    (connection,) = api.server.http.protocols.connections
    connection.pause_writing()
    connection.data_received(sent * count)
    assert (await client.answer())[0] == 200
    connection.resume_writing()
    if is_served:
        assert [(await client.answer())[0] for _ in range(count - 1)] == [200] * (count - 1)
    else:
        assert await client.reader.read() == b""


@pytest.mark.parametrize("authorization", ["", "Authorization: Bearer nonsense\r\n"], ids=["none", "wrong"])
async def test_unauthenticated_client_that_sends_too_many_bytes_is_disconnected(api, connect, authorization):
    client = await connect()
    while not api.server.http.protocols.connections:
        await asyncio.sleep(0.001)
    (connection,) = api.server.http.protocols.connections
    head = f"POST {MAPS} HTTP/1.1\r\nHost: x\r\n{authorization}Transfer-Encoding: chunked\r\n\r\n"
    connection.data_received(head.encode() + b"0\r\n" + LONG_FIELDS)
    assert (await client.answer())[0] == (401 if authorization else 413)
    assert await client.reader.read() == b""


@pytest.mark.parametrize("authorization", ["", "Authorization: Bearer nonsense\r\n"], ids=["none", "wrong"])
async def test_connection_is_closed_after_an_unauthenticated_request(connect, authorization):
    client = await connect()
    client.writer.write(f"HEAD /version HTTP/1.1\r\nHost: x\r\n{authorization}\r\n".encode() * 2)
    responses = await client.reader.read()
    assert responses.count(b"HTTP/1.1 ") == responses.count(b"Connection: close") == 1


async def test_large_trailers_from_unauthenticated_client_are_rejected(connect):
    client = await connect()
    client.writer.write(
        b"POST /x HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n" + LONG_FIELDS
    )
    with contextlib.suppress(ConnectionError):
        assert (await client.reader.read())[:12] in {b"", b"HTTP/1.1 413"}


async def test_disconnecting_unauthenticated_clients_with_large_headers_does_not_interrupt_a_slow_upload(
    api, connect
):
    unauthenticated = [await connect() for _ in range(BULKY_CONNECTIONS + 1)]
    user = await connect()
    sent = request("POST", MAPS, named_object("slow").ljust(200_000))
    user.writer.write(sent[:-1])
    for client in unauthenticated:
        client.writer.write(b"GET / HTTP/1.1\r\n" + LONG_FIELDS[:100_000])
    assert await unauthenticated[-1].reader.read() == b""
    user.writer.write(sent[-1:])
    assert (await user.answer())[0] == 201


@pytest.mark.attack("pod", "fills the server's memory with the parameters of unfinished requests")
async def test_long_url_may_repeat_a_parameter_but_not_have_many_different_ones(connect):
    client = await connect()
    repeated = "&".join(f"command={number}" for number in range(10_000))
    client.writer.write(request("GET", f"{MAPS}?{repeated}"))
    assert (await client.answer())[0] == 200

    client = await connect()
    different = "&".join(f"command{number}" for number in range(10_000))
    client.writer.write(request("GET", f"{MAPS}?{different}"))
    code, _, body = await client.answer()
    assert code == 413
    assert "different query parameters" in body["message"]


@pytest.mark.parametrize(("query", "body"), [(0, 700_000), (40_000, 0)], ids=["body", "URL"])
async def test_large_request_keeps_its_upload_slot_until_it_ends(api, connect, query, body):
    sent = request("GET", f"{MAPS}?watch=true&x={'a' * query}", b" " * body)
    watches = [await connect() for _ in range(UPLOADS_PER_USER)]
    for client in watches:
        client.writer.write(sent)
        assert (await client.answer())[0] == 200
    refused = await connect()
    refused.writer.write(sent)
    code, _, status = await refused.answer()
    assert code == 429
    assert "already has 16 large requests open" in status["message"]
    watches[0].writer.transport.abort()
    while api.server.http._bodies._uploads.total() == UPLOADS_PER_USER:
        await asyncio.sleep(0.001)
    accepted = await connect()
    accepted.writer.write(sent)
    assert (await accepted.answer())[0] == 200


async def test_large_write_keeps_its_upload_slot_after_its_client_disconnects(api, connect, monkeypatch):
    http = api.server.http
    answer = http._handler.answer
    may_finish = asyncio.Event()

    async def answer_later(_, received):
        await may_finish.wait()
        return await answer(received)

    monkeypatch.setattr(type(http._handler), "answer", answer_later)
    client = await connect()
    client.writer.write(request("POST", MAPS, named_object("large").ljust(100_000)))
    while not http._writes:
        await asyncio.sleep(0.001)
    (connection,) = http.protocols.connections
    serving = connection._task_handler
    client.writer.transport.abort()
    await asyncio.wait([serving])
    held = http._bodies._uploads.total()
    may_finish.set()
    (response,) = await asyncio.gather(*http._writes)
    assert (held, response.code) == (1, 201)
    assert not http._bodies._uploads


WATCH = f"{MAPS}?watch=true"
WIDE = f"a:\U0001f600{'b' * 17_000}\r\n"
TOO_WIDE = f"a:\U0001f600{'b' * 150_000}\r\n"
MANY = "a:bc\r\n" * 500
CHUNKS = "Transfer-Encoding: chunked\r\n"
WEBSOCKET = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)
EMPTY_PING = b"\x89\x80\0\0\0\0"
SHAPES = {
    "wide header": request("GET", WATCH, more=WIDE),
    "too wide header": request("GET", WATCH, more=TOO_WIDE * 2),
    "long header": request("GET", WATCH, more=f"a:{'b' * 70_000}\r\n"),
    "many headers": request("GET", WATCH, more=MANY),
    "parameters": request("GET", WATCH + "".join(f"&{number}" for number in range(1000))),
    "idle after long URL": request("GET", f"/version?\U0001f600{'a' * 200_000}"),
    "idle after trailers": request("GET", MAPS, more=CHUNKS) + f"0\r\n{TOO_WIDE * 2}\r\n".encode(),
    "body": request("GET", WATCH, b" " * 300_000),
    "pipelined": request("GET", WATCH) + request("GET", MAPS, more=MANY) * 80,
    "pipelined chunks": request("GET", WATCH) + request("POST", MAPS, more=CHUNKS) + b"2\r\nab\r\n" * 7000,
    "unfinished": request("GET", "/version") + f"GET / HTTP/1.1\r\n{TOO_WIDE * 2}a:b".encode(),
    "upgrade with body": request("GET", WATCH, request("GET", MAPS, more=MANY) * 20, more=WEBSOCKET),
    "pings": request("GET", WATCH, more=WEBSOCKET) + EMPTY_PING * 40_000,
    "unread responses": request("GET", "/version", more=WIDE) * 30,
    "unread response to long URL": request("GET", f"/version?\U0001f600{'a' * 200_000}"),
    "mixed": request("GET", WATCH, b" " * 65_000, more=WIDE) + f"GET / HTTP/1.1\r\n{TOO_WIDE * 4}".encode(),
}
CONNECTION_BYTES = 0.55 * 1024 * 1024


@pytest.mark.parametrize("shape", SHAPES)
async def test_connection_without_an_upload_slot_holds_little_memory(api, connect, shape):
    client = await connect()
    client.writer.write(request("GET", MAPS))
    assert (await client.answer())[0] == 200
    (connection,) = api.server.http.protocols.connections
    transport = connection.transport
    if shape.startswith(("pings", "unread")):
        connection.pause_writing()
    sent = SHAPES[shape]
    tracemalloc.start()
    try:
        for start in range(0, len(sent), 256 * 1024):
            if not transport.is_closing() and transport.is_reading():
                connection.data_received(sent[start : start + 256 * 1024])
            await asyncio.sleep(0.02)
        gc.collect(1)
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    has_slot = api.server.http._bodies._uploads.total() == 1
    assert has_slot == (shape == "body")
    assert has_slot or held < CONNECTION_BYTES


def test_upload_slots_are_limited_for_each_namespace_and_in_total():
    bodies = BodyReader(1 << 30)

    def upload(namespace, number):
        user = User(f"system:serviceaccount:{namespace}:account{number}", ())
        slots.enter_context(bodies._upload_slot(user))

    with contextlib.ExitStack() as slots:
        for namespace, share in zip("abdef", (24, 12, 6, 3, 2), strict=True):
            for number in range(share):
                upload(namespace, number)
            with pytest.raises(TooManyRequests, match=rf"the namespace of .* already has {share} "):
                upload(namespace, share)
        upload("g", 0)
        with pytest.raises(TooManyRequests, match="the server already has 48"):
            upload("c", 0)
        slots.enter_context(bodies._upload_slot(User("admin", ("system:masters",))))
        slots.close()
        upload("c", 0)
