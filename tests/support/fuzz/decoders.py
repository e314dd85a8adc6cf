"""Lists every decoder of untrusted input, with valid seed inputs and the errors that it may raise."""

import asyncio
import base64
import contextlib
import gzip
import json
import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import msgspec
import yaml

from edgekube.agent.kubelet.env import env_file
from edgekube.agent.kubelet.local_volumes.backups import gateway
from edgekube.agent.kubelet.local_volumes.standby import protocol
from edgekube.agent.kubelet.local_volumes.standby.peers import key_digest
from edgekube.agent.kubelet.local_volumes.standby.scan import invalidate
from edgekube.agent.network.dns import forwarder, message
from edgekube.api import cron, jsonpath, patch, quantity, selectors
from edgekube.api.cel import CelError, compile_expression
from edgekube.api.edge.backups import Retention
from edgekube.api.errors import StatusError
from edgekube.api.patch import strategic_patch
from edgekube.api.schema import Schemas
from edgekube.apiserver.authn.jwt import InvalidToken, TokenSigner
from edgekube.apiserver.base import codec, negotiation
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.endpoints.list_watch import ContinueToken
from edgekube.apiserver.serving.parsing import parse_target
from edgekube.apiserver.streams.spdy import DICTIONARY, SpdyConnection, SpdyError, data
from edgekube.host.network.neighbors import arp, ndp
from edgekube.host.runtime.image_archive import write_archive
from edgekube.host.runtime.registry.client import RegistryRefusal, bearer_authorization, token_url
from edgekube.lib import pki
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.net.tls import certificate_der
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.oci.saved_images import read_decompressed, read_image_names
from edgekube.lib.work_budget import WorkBudget
from edgekube.protocol import wire
from edgekube.protocol.base import Message, StreamClosed, StreamRequest
from edgekube.protocol.framed_stream import Frame, FramedStream, FrameType, decode_frame
from edgekube.protocol.sequence import MalformedMessage, MessageDispatcher, decode, decode_body, encode
from edgekube.server.backups.records import parse_records, plan_retention
from tests.support.apiserver.protobuf import encoded

SEEDS = list(yaml.safe_load_all(Path(__file__).with_name("seeds.yaml").read_text()))
JSON_SEEDS = tuple(json.dumps(seed).encode() for seed in SEEDS)
encode_msgpack = msgspec.msgpack.encode


@dataclass(frozen=True)
class Decoder:
    """A fuzz target. `run` takes bytes, and may raise only the exceptions in `refusals`."""

    run: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]
    seeds: tuple[bytes, ...]
    tokens: tuple[bytes, ...] = ()
    """Fragments of the format, which the fuzzer inserts anywhere and any number of times."""


def text_of(function):
    """Adapt a function that takes text into one that takes bytes."""
    return lambda sent: function(sent.decode("utf-8", errors="replace"))


BODIES = {
    wire.MessageKind.OBJECTS: wire.Objects((wire.ObjectDelta("v1/pods", "default", "a", "1", b"{}"),)),
    wire.MessageKind.SNAPSHOT_END: wire.SnapshotEnd({"v1/pods/default/a": "1"}, b"", 0),
    wire.MessageKind.RESYNC: wire.Resync({"v1/pods/default/a": "1"}, b"", wire.UsedServices(None)),
    wire.MessageKind.ACK: wire.Ack("epoch", 3, 4),
    wire.MessageKind.POD_STATUS: wire.PodStatusReport("default", "a", "uid", b'{"phase":"Running"}'),
    wire.MessageKind.REQUEST: wire.Request(1, wire.TOKEN_REQUEST, b"x"),
    wire.MessageKind.WRITTEN: wire.Written("epoch", (1, 2, 3)),
}


def envelope(sent):
    found = decode(sent)
    dispatcher = MessageDispatcher()
    for kind, body in BODIES.items():
        decode_or_refuse(found, type(body))
        dispatcher.register(kind, type(body), lambda _envelope, _body: None)
    dispatcher.dispatch(found)


def decode_or_refuse(found, shape):
    try:
        decode_body(found, shape)
    except MalformedMessage:
        return


def frames(sent):
    """Split the input at each `|`, and feed the pieces to a stream as frames."""

    async def receive():
        async def send(_topic, _payload):
            return

        stream = FramedStream("topic", send, lambda: None)
        for piece in sent.split(b"|"):
            frame = decode_frame(Message("topic", piece))
            if frame is not None:
                stream.handle_frame(frame)
        while stream._inbox:
            await stream.receive()
        await stream.close()

    asyncio.run(receive())


STANDBY_MESSAGES = (
    protocol.Hello("pvc-1", 1),
    protocol.Stored("a", is_outdated=True),
    protocol.Snapshot(id=f"copy-{'0' * 16}-{'0' * 16}", siblings=("pvc-2",)),
    protocol.Begin(),
    protocol.Pass(bytes(16), 5, bytes(16)),
    protocol.Data(b"data"),
    protocol.Exited(23, "text"),
    protocol.Commit(),
)


def standby_message(sent):
    """Receive one message of the standby protocol. Apply it to a directory if it starts a pass."""

    async def receive():
        reader = asyncio.StreamReader()
        reader.feed_data(len(sent).to_bytes(4) + sent)
        reader.feed_eof()
        return await protocol.Channel(reader, None, peer_key="").receive(protocol.Message)

    if isinstance(received := asyncio.run(receive()), protocol.Pass):
        with TemporaryDirectory() as folder:
            Path(folder, "file").touch()
            invalidate(Path(folder), received)


def backup_gateway_response(sent):
    """Treat the input as a Date header, a `|` and a body, both of an error and of a successful response."""
    date, _, body = sent.partition(b"|")

    async def read_body(_limit):
        return body

    def request(_method, _path):
        response = SimpleNamespace(headers={"date": date.decode("latin-1")})
        return contextlib.nullcontext((response, SimpleNamespace(read_body=read_body)))

    gateway._refusal(403, body)
    return asyncio.run(
        gateway._open(SimpleNamespace(server="server", shown_as="", request=request), "open-for-backup")
    )


def patched(kind):
    """Return a function that patches a Deployment."""

    def run(sent):
        body = codec.from_json(sent)
        deployment = next(seed for seed in SEEDS if seed["kind"] == "Deployment")
        if kind is strategic_patch:
            lookup = schemas().patch_meta("io.k8s.api.apps.v1.Deployment")
            return strategic_patch(deployment, body, lookup)
        return kind(deployment, body)

    return run


@cache
def schemas():
    return Schemas.load()


@cache
def signer():
    return TokenSigner(pki.new_key())


@cache
def authority():
    return pki.new_authority("ca", datetime.now(UTC))


def certificate_request(sent):
    pki.parse_request(base64.b64encode(sent).decode())
    pki.sign_request(authority(), sent, pki.Subject(name="n1"), datetime.now(UTC))


def expression(text):
    program = compile_expression(text)
    return program.evaluate(
        {"self": {"a": 1, "b": ["x"] * 20, "c": "text" * 20}}, budget=WorkBudget(5_000, seconds=0.2)
    )


def image(sent):
    with TemporaryDirectory() as folder:
        path = Path(folder) / "image.tar"
        path.write_bytes(sent)
        return read_image_names(path), sum(map(len, read_decompressed(path)))


@cache
def image_seed():
    with TemporaryDirectory() as folder:
        path = Path(folder) / "image.tar"
        write_archive(path, "localhost/x:1", files={"a": b"b"})
        return path.read_bytes()


def protobuf_seeds():
    chosen = (seed for seed in SEEDS if seed["kind"] in {"Pod", "Deployment", "Service", "ConfigMap"})
    return tuple(map(encoded, chosen))


def dns_query(sent):
    query = message.parse_query(sent)
    return message.build(query, message.Answer(), limit=512)


def dns_answer(sent):
    forwarder._is_response_to(QUERY, sent)
    if len(sent) >= 12:
        forwarder._cache_entry(sent, 0.0)


def spdy(sent):
    return SpdyConnection().feed(sent)


def open_stream():
    """Return a SYN_STREAM frame with one header."""
    deflate = zlib.compressobj(zdict=DICTIONARY)
    headers = struct.pack(">II", 1, 1) + b"a" + struct.pack(">I", 1) + b"b"
    body = bytes(10) + deflate.compress(headers) + deflate.flush(zlib.Z_SYNC_FLUSH)
    return struct.pack(">HHI", 0x8003, 1, len(body)) + body


QUERY = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x01a\x03svc\x00\x00\x01\x00\x01"
ANSWER = (
    QUERY[:2]
    + b"\x81\x80\x00\x01\x00\x01\x00\x00\x00\x00"
    + QUERY[12:]
    + b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x3c\x00\x04\x0a\x00\x00\x01"
)
PATCH = json.dumps(
    [
        {"op": "copy", "from": "/spec", "path": "/x"},
        {"op": "test", "path": "/spec/replicas", "value": 1},
        {"op": "add", "path": "/spec/template/spec/containers/-", "value": {"name": "b"}},
        {"op": "remove", "path": "/spec"},
    ]
).encode()
MERGE = json.dumps(
    {
        "spec": {
            "replicas": None,
            "template": {
                "spec": {
                    "containers": [{"name": "c", "$patch": "delete"}, {"name": "d", "image": "i"}],
                    "$setElementOrder/containers": [{"name": "d"}],
                }
            },
        }
    }
).encode()
BRACKETS = (b"[", b"]", b"{", b"}", b'{"a":', b",", b":", b'"', b"\\", b"9", b"-", b"e", b"null", b"true")
CEL = (
    b"self.a",
    b".map(x, ",
    b".all(x, ",
    b".exists(y, ",
    b")",
    b"(",
    b"[",
    b"]",
    b"{",
    b"}",
    b" + ",
    b" * ",
    b"'x'",
    b"?",
    b":",
    b".matches('(a+)+$')",
    b".size()",
    b"99999999999999999999",
    b"1",
    b"!",
    b"-",
    b"self.c",
    b".?",
    b"duration('1h')",
    b"optional",
)
LARGE = encode("e", 1, wire.MessageKind.WRITTEN, wire.Written("x", tuple(range(2000))))
DECODERS = {
    "mqtt-envelope": Decoder(
        envelope,
        (MalformedMessage,),
        (*(encode("epoch", 1, kind, body) for kind, body in BODIES.items()), LARGE),
        (
            b"\x91",
            b"\x81",
            b"\xdd\xff\xff\xff\xff",
            b"\xc0",
            b"\xc6\x00\x00\xff\xff",
            b"\xcf" + b"\xff" * 8,
            zlib.compress(b"\x91" * 5000),
        ),
    ),
    "stream-frames": Decoder(
        frames,
        (StreamClosed,),
        (
            b"|".join(
                encode_msgpack(Frame(n + 1, kind, 1, encode_msgpack(StreamRequest(kind="exec"))))
                for n, kind in enumerate(FrameType)
            ),
        ),
        (b"|", b"\x91", b"\xcf" + b"\xff" * 8, b"\x94"),
    ),
    "json": Decoder(codec.from_json, (StatusError,), JSON_SEEDS, BRACKETS),
    "yaml": Decoder(
        codec.from_yaml,
        (StatusError,),
        tuple(yaml.safe_dump(seed).encode() for seed in SEEDS),
        (
            b"- ",
            b"\n",
            b"  ",
            b"&a ",
            b"*a",
            b"? ",
            b": ",
            b"!!binary ",
            b"!!int ",
            b"!!python/object:x ",
            b"[",
            b"{",
            b"|\n",
            b"<<: ",
            b"0x",
            b"1_0",
            b"---\n",
        ),
    ),
    "protobuf": Decoder(
        codec.from_protobuf,
        (StatusError,),
        protobuf_seeds(),
        (b"k8s\x00", b"\x0a", b"\x12", b"\x1a", b"\xff\xff\xff\xff\x0f", b"\x0a\x00"),
    ),
    "json-patch": Decoder(
        patched(patch.json_patch), (StatusError,), (PATCH,), (*BRACKETS, b"/-", b"/0", b"~1")
    ),
    "merge-patch": Decoder(patched(patch.merge_patch), (StatusError,), (MERGE,), BRACKETS),
    "strategic-merge-patch": Decoder(
        patched(strategic_patch), (StatusError,), (MERGE,), (*BRACKETS, b"$patch", b"$retainKeys")
    ),
    "cel": Decoder(
        text_of(expression), (CelError,), (b"self.b.all(x, x.size() > 0)", b"self.c.find('[a-z]+')"), CEL
    ),
    "dns-query": Decoder(dns_query, (message.MalformedMessage,), (QUERY,), (b"\xc0\x0c", b"\x3f", b"\x00")),
    "dns-answer": Decoder(dns_answer, (), (ANSWER,), (b"\xc0\x0c", b"\x3f", b"\x00", b"\x00\x06\x00\x01")),
    "image": Decoder(
        image,
        (ValueError, OSError),
        (image_seed(), gzip.compress(image_seed(), mtime=0)),
        (b"\x00" * 512, b"[" * 100),
    ),
    "registry-challenge": Decoder(
        text_of(lambda text: token_url(text, "a/b")),
        (RegistryRefusal,),
        (b'realm="https://a.example/token",service="a"',),
        (b"a", b'="', b'"', b"[", b'realm="//["'),
    ),
    "registry-token": Decoder(
        bearer_authorization, (RegistryRefusal,), (b'{"token":"a","expires_in":300}',), BRACKETS
    ),
    "image-name": Decoder(
        text_of(parse_reference), (ValueError,), (b"a.b:5000/c/d:e@sha256:0",), (b"/", b":", b"@", b".")
    ),
    "certificate-request": Decoder(
        certificate_request,
        (pki.BadCertificateRequest,),
        (pki.request(pki.new_key(), pki.Subject(name="a", hosts=("b", "::1"))),),
        (b"A", b"=", b"\n"),
    ),
    "standby-certificate": Decoder(
        key_digest,
        (MalformedData,),
        (certificate_der(authority().certificate),),
        (b"\x30\x80", b"\x30\x00", b"\x30\x84\xff\xff\xff\xff", b"\x30\xff", b"\xa0"),
    ),
    "standby-message": Decoder(
        standby_message,
        (protocol.CopyError,),
        tuple(map(encode_msgpack, STANDBY_MESSAGES)),
        (b"\x91", b"\x81\xa1a", b"\xc6\xff\xff\xff\xff", encode_msgpack(protocol.Failed("text"))),
    ),
    "backup-gateway-response": Decoder(
        backup_gateway_response,
        (gateway.BackupError,),
        (b'Mon, 04 May 2026 12:00:00 GMT|{"password":"a","backup":"b","message":"c","other":[1]}',),
        (*BRACKETS, b"\xff", b'|{"message":"\xff"}', b'|{"a":' + b"[" * 5000),
    ),
    "backup-records": Decoder(
        text_of(lambda text: plan_retention(parse_records(text.split()), Retention())),
        (),
        (b"000001_1777896000_%s_%s_pvc-1.record" % (b"a" * 12, b"b" * 64),),
        (b"9", b"_", b" ", "\u0669".encode()),
    ),
    "service-account-token": Decoder(
        text_of(lambda text: signer().verify(text)),
        (InvalidToken,),
        (signer().sign({"sub": "a"}).encode(),),
        (b".", b"=", base64.urlsafe_b64encode(b"[" * 3000)),
    ),
    "spdy": Decoder(spdy, (SpdyError,), (data(1, b"x"), open_stream()), (b"\x80\x03", b"\x00\x00")),
    "http-target": Decoder(
        text_of(parse_target), (), (b"/api/v1/pods?watch=1&a=%20",), (b"%", b"&", b"=", b"?", b"%ff")
    ),
    "api-path": Decoder(
        text_of(parse_path),
        (StatusError,),
        (b"/apis/apps/v1/namespaces/a/deployments/b/status",),
        (b"/", b"%2f", b"watch"),
    ),
    "accept": Decoder(
        text_of(negotiation.choose),
        (StatusError,),
        (b"application/json;as=Table;g=meta.k8s.io;v=v1,*/*;q=0.5",),
        (b";", b",", b"q=", b"="),
    ),
    "continue-token": Decoder(
        text_of(ContinueToken.parse),
        (StatusError,),
        (ContinueToken(3, "/a").text().encode(),),
        (base64.b64encode(b"[" * 3000),),
    ),
    "label-selector": Decoder(
        text_of(selectors.parse_labels),
        (StatusError,),
        (b"a in (b,c),!d,e>5",),
        (b"(", b")", b",", b" in ", b"!", b">"),
    ),
    "field-selector": Decoder(
        text_of(selectors.parse_fields), (StatusError,), (b"metadata.name=a,b!=c",), (b"\\", b",", b"=", b"!")
    ),
    "cron": Decoder(
        text_of(lambda text: cron.parse(text).next(1e9)),
        (cron.CronError,),
        (b"*/5 1-4,7 * jan mon", b"TZ=Europe/Rome @every 1h30m"),
        (b"*", b"/", b"-", b",", b" ", b"9", b"@every "),
    ),
    "quantity": Decoder(
        text_of(quantity.parse),
        (quantity.InvalidQuantity,),
        (b"1.5Gi", b"1e3"),
        (b"9", b"e", b"-", b".", b"i"),
    ),
    "jsonpath": Decoder(
        text_of(jsonpath.parse),
        (jsonpath.JsonPathError,),
        (b"{.spec.a[?(@.b=='c')].d[0:3]}",),
        (b"[", b"]", b"..", b"{", b"}", b"9", b"'"),
    ),
    "environment-file": Decoder(
        text_of(env_file.parse),
        (env_file.InvalidEnvFile,),
        (b"A=b\nC='d e'\n",),
        (b"'", b'"', b"\n", b"=", b"\\"),
    ),
    "arp": Decoder(
        arp.parse,
        (),
        (b"\xff" * 12 + b"\x08\x06\x00\x01\x08\x00\x06\x04\x00\x01" + b"\x01" * 20,),
        (b"\x00",),
    ),
    "ndp": Decoder(
        ndp.parse,
        (),
        (
            b"\x33" * 12
            + b"\x86\xdd\x60\x00\x00\x00\x00\x20\x3a\xff"
            + b"\x01" * 32
            + b"\x87\x00"
            + b"\x00" * 30,
        ),
        (b"\x00", b"\x01\x01"),
    ),
}
