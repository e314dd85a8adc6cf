"""Joining from end to end in one process: boards, the API server over TLS, the signer, and the command line."""

import asyncio
import base64
import json
import re
import shutil
import socket
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.api.edge import boards
from edgekube.api.edge.join_codes import short_code
from edgekube.api.errors import BadRequest, Forbidden, TooManyRequests
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS as REQUESTS
from edgekube.api.kinds.core_v1 import NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.policy import EVERYTHING
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer
from edgekube.apiserver.serving.listener import listen_context
from edgekube.app.server.signing import board_signer
from edgekube.board.system_files import SystemFiles
from edgekube.cli import main
from edgekube.cli.parsing import UsageError
from edgekube.client.typed import Client
from edgekube.config import membership
from edgekube.config.options import ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.controllers.certificates import boards as signer
from edgekube.controllers.context import ControllerContext, ControllerOptions
from edgekube.joining import status as join_status
from edgekube.joining.messages import JoinRequest
from edgekube.joining.node.applicant import Applicant
from edgekube.joining.node.enrollment import Enrollment
from edgekube.joining.server.handler import JoinHandler
from edgekube.joining.server.quota import MAX_WAITING_PER_ADDRESS
from edgekube.lib import pki
from edgekube.lib.aio import drop
from edgekube.security import credentials
from edgekube.security.join_tokens import JoinToken, secret_of
from tests.support.controllers.certificates import CLIENT, Desk, request
from tests.support.joining import FACTS

pytestmark = pytest.mark.attack("joining", "joins without the right to")


class Board:
    """A card in a board with a serial number."""

    def __init__(self, folder, url, name, serial):
        self.paths = AgentPaths(folder / "agent")
        self.root = folder
        self.url = url
        self.name = name
        (folder / "proc/device-tree").mkdir(parents=True)
        (folder / "proc/device-tree/serial-number").write_text(f"{serial}\0")
        (folder / "proc/device-tree/model").write_text("Raspberry Pi 4\0")

    @property
    def applicant(self):
        return Applicant.load(self.paths, self.name, files=SystemFiles(self.root))

    @property
    def node(self):
        return membership.load(self.paths.membership).node_name

    async def ask(self, token=None):
        """Return why it waits; None when it has joined."""
        while True:
            waiting = await asyncio.to_thread(
                Enrollment(self.applicant, [self.url], searches=False).attempt, token
            )
            if waiting is None or "not reviewed yet" not in waiting.text:
                return waiting


class Fleet(SimpleNamespace):
    def board(self, name, serial):
        return Board(self.folder / f"board-{time.monotonic_ns()}", self.url, name, serial)

    async def member(self, name, serial):
        board = self.board(name, serial)
        assert await board.ask(await self.token()) is None
        return board

    async def type(self, line):
        await asyncio.to_thread(main.run, ["--kubeconfig", str(self.kubeconfig), *line.split()])
        return self.capsys.readouterr().out

    async def token(self, flags=""):
        return JoinToken.parse(await self.type(f"token create {flags}"))

    async def waiting(self):
        return json.loads(await self.type("board list --waiting -o json"))["waiting"]

    async def keys(self):
        nodes = (await self.client.list(NODES)).items
        return {node.metadata.name: node.metadata.annotations.get(boards.KEY_ANNOTATION) for node in nodes}


@pytest.fixture
async def fleet(schemas, api_config, api_store, tmp_path, capsys):
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    port = listener.getsockname()[1]
    paths = ServerPaths(tmp_path / "server")
    options = ServerOptions(data_dir=paths.root, external_port=port)
    secret = credentials.prepare(options, paths)
    authorities = secret.authorities
    audited = []

    def client_for(token):
        return Client(
            api.audited(
                User(boards.JOIN_USER, ("system:masters",), extra={"edgekube.io/join-token": (token,)})
            )
        )

    async def authority(*_):
        return 200, "text/plain", authorities.server.certificate

    handler = JoinHandler(
        client_for=client_for,
        authority=authorities.server.certificate,
        broker_authority=b"CA",
        facts=FACTS,
        admitted=lambda _node: asyncio.sleep(0),
    )
    routes = {f"POST {membership.JOIN_PATH}": handler.route, f"GET {membership.AUTHORITY_PATH}": authority}
    api = ApiServer(api_store, schemas, api_config, extra_routes=routes)
    api.handler._auditor = Auditor(EVERYTHING, SimpleNamespace(put=audited.append))
    tls = listen_context(
        paths.tls / "apiserver.crt", paths.tls / "apiserver.key", authority=paths.tls / "client-ca.crt"
    )
    client = Client(api.local(User("admin", ("system:masters",))))
    informers = Informers(client)
    chosen = ControllerOptions(sign_board=board_signer(authorities))
    context = ControllerContext(client, informers, chosen, EventBroadcaster(client, chosen.clock))
    tasks = [asyncio.create_task(api.run()), asyncio.create_task(api.serve([listener], tls))]
    await api.ready.wait()
    tasks += [asyncio.create_task(part.run()) for part in (signer.build(context), informers)]
    yield Fleet(
        folder=tmp_path,
        url=f"https://127.0.0.1:{port}",
        kubeconfig=paths.kubeconfig,
        capsys=capsys,
        client=client,
        handler=handler,
        authorities=authorities,
        audited=audited,
    )
    await drop(*tasks)
    listener.close()


def application(name="stranger", **more):
    subject = pki.Subject(name=f"system:node:{name}", organizations=("system:nodes",), **more)
    return msgspec.json.encode(JoinRequest(pki.request(pki.new_key(), subject).decode()))


async def test_a_board_without_a_token_gets_in_only_by_its_code(fleet):
    board = fleet.board("pi", "10000000aa")
    twin = fleet.board("pi", "10000000aa")
    (code,) = (await board.ask()).codes
    assert re.fullmatch(r"[2-9A-HJ-NP-Z]{4}-[2-9A-HJ-NP-Z]{4}", code)
    listed = " ".join((await fleet.type("board list --waiting")).split())
    assert f"pi {code} 10000000aa Raspberry Pi 4 127.0.0.1 new board without a join token" in listed
    (other,) = (await twin.ask()).codes
    assert (await board.ask()).codes == (code,)
    assert await fleet.keys() == {}
    with pytest.raises(UsageError, match="2 boards wait"):
        await fleet.type("board approve pi")
    with pytest.raises(UsageError, match="2222-2222"):
        await fleet.type("board approve pi --code 2222-2222")
    await fleet.type(f"board deny {other}")
    await fleet.type(f"board approve {code.lower()}")
    assert await board.ask() is None
    assert "denied" in (await twin.ask(await fleet.token())).text
    assert await fleet.keys() == {"pi": pki.key_fingerprint(board.applicant.key)}
    assert await fleet.waiting() == []


async def test_a_board_that_is_named_like_anothers_code_is_not_approved_in_its_place(fleet):
    await fleet.board("7ayu-7xxk", "10000000aa").ask()
    with pytest.raises(UsageError, match="no board with the code"):
        await fleet.type("board approve 7ayu-7xxk")


async def test_a_thiefs_second_key_does_not_step_in_for_the_removed_board(fleet):
    token = await fleet.token()
    stolen, spare, twin = (fleet.board(*each) for each in (("pi", "aa"), ("spare", "bb"), ("pi", "cc")))
    assert [bool(await board.ask(token)) for board in (stolen, spare, twin)] == [False, False, True]
    assert "joined with it, too: spare" in await fleet.type("board remove pi --revoke-token")
    assert await twin.ask(token)
    assert (await fleet.keys()).keys() == {"spare"}


def test_a_code_cannot_be_known_before_the_server_has_the_key():
    assert len({short_code(key, nonce, authority=ca) for key in "ab" for nonce in "ab" for ca in "ab"}) == 8


async def test_expired_unknown_and_foreign_tokens_get_three_messages_and_no_node(fleet):
    board = fleet.board("pi", "aa")
    good = await fleet.token()
    expired = JoinToken.new(good.authority)
    await fleet.client.create(SECRETS, secret_of(expired, description="", expiration="2020-03-04T05:06:07Z"))
    message = f"join token {expired.id} expired on 2020-03-04 05:06 UTC"
    assert message in (await board.ask(expired)).text
    assert [each["message"] for each in await fleet.waiting()] == [message]
    assert re.search(f"{expired.id} +Expired", await fleet.type("token list"))
    assert "is unknown" in (await board.ask(JoinToken.new(good.authority))).text
    assert "is unknown" in (await board.ask(JoinToken(good.authority, good.id, "0" * 16))).text
    assert "another cluster's server" in (await board.ask(JoinToken.new("0" * 64))).text
    assert (await board.ask(JoinToken.parse(await fleet.type("token ca-hash")))).codes
    assert await fleet.keys() == {}
    assert await board.ask(good) is None
    assert any(f'["{good.id}"]'.encode() in line for line in fleet.audited)


async def test_a_stolen_token_gets_no_more_than_its_uses_and_boards(fleet):
    token = await fleet.token("--uses 2")
    answers = await asyncio.gather(*(fleet.board(f"pi{n}", f"a{n}").ask(token) for n in range(4)))
    assert ["is used up" in each.text for each in answers if each] == [True, True]
    assert re.search(r"UsedUp .* 2/2", await fleet.type("token list"))
    token = await fleet.token("--ttl 0 --serial bb --node-name shed")
    assert "another serial number" in (await fleet.board("shed", "cc").ask(token)).text
    assert "another name" in (await fleet.board("barn", "bb").ask(token)).text
    board = fleet.board("shed", "bb")
    assert await board.ask(token) is None
    board.paths.membership.unlink()
    assert await board.ask(token) is None, "a power cut before the last write costs no use"
    assert len(await fleet.keys()) == 3


async def test_a_taken_name_stays_with_the_first_of_boards_that_ask_at_once(fleet):
    token = await fleet.token()
    three = [fleet.board("raspberrypi", f"1000000{n}") for n in range(3)]
    answers = await asyncio.gather(*(board.ask(token) for board in three))
    (second, waits), (third, too) = [pair for pair in zip(three, answers, strict=True) if pair[1]]
    assert "the name raspberrypi belongs to another board; approve it as raspberrypi-1000000" in waits.text
    before = await fleet.keys()
    with pytest.raises(UsageError, match="--replace"):
        await fleet.type(f"board approve {waits.codes[0]} --name raspberrypi")
    await fleet.type(f"board approve {waits.codes[0]}")
    await fleet.type(f"board approve {too.codes[0]} --name attic")
    assert [await second.ask(token), await third.ask(token)] == [None, None]
    assert (second.node, third.node) == (f"raspberrypi-{second.applicant.serial}", "attic")
    assert before.items() < (await fleet.keys()).items()


@pytest.mark.parametrize(
    ("name", "serial", "flags"),
    [("raspberrypi", "aa", ""), ("shed", "bb", "--replace")],
    ids=["new card", "new board"],
)
async def test_a_node_is_taken_over_only_by_approval_and_keeps_labels_and_taints(fleet, name, serial, flags):
    old = await fleet.member("shed", "aa")
    new = fleet.board(name, serial)
    patch = {
        "metadata": {"labels": {"room": "shed"}},
        "spec": {"taints": [{"key": "damp", "effect": "NoSchedule"}]},
    }
    before = await fleet.client.patch(NODES, Key("", "shed"), patch)
    assert (await new.ask(await fleet.token())).codes
    assert await old.ask() is None
    await fleet.type(f"board approve shed {flags}")
    assert await new.ask() is None
    after = await fleet.client.get(NODES, Key("", new.node))
    assert (after.metadata.uid, after.metadata.labels, after.spec) == (
        before.metadata.uid,
        before.metadata.labels,
        before.spec,
    )
    assert "was removed" in (await old.ask()).text


async def test_a_copied_card_gets_neither_the_node_nor_its_pods(fleet):
    first = await fleet.member("shed", "aa")
    copy = fleet.board("shed", "bb")
    first.paths.desired_state.mkdir()
    shutil.copytree(first.paths.root, copy.paths.root)
    assert "moved or copied from the board shed" in (await copy.ask()).text
    assert copy.paths.key.read_bytes() == first.paths.key.read_bytes(), "it may still be put back"
    await fleet.type("board approve shed")
    assert await copy.ask() is None
    assert (copy.node, copy.paths.desired_state.exists(), copy.applicant.is_member) == (
        "shed-bb",
        False,
        True,
    )
    assert len(set((await fleet.keys()).values())) == 2
    assert await first.ask() is None


async def test_a_removed_board_and_its_replayed_request_stay_out(fleet):
    board = fleet.board("fence", "aa")
    token = await fleet.token("--uses 1")
    assert await board.ask(token) is None
    await fleet.client.patch(NODES, Key("", "fence"), {"metadata": {"finalizers": ["example.com/slow"]}})
    assert f"edgekube token delete {token.id}" in await fleet.type("board remove fence")
    refused = await board.ask()
    assert "was removed" in refused.text and refused.is_answered
    replayed = msgspec.json.encode(JoinRequest(board.applicant.csr, token=token.bearer))
    assert "used up" in (await fleet.handler.join(replayed, "10.0.0.9")).message
    assert "is being deleted" in (await fleet.board("fence", "bb").ask(await fleet.token())).text
    assert await fleet.keys() == {"fence": None}
    assert await fleet.type("board remove nobody --ignore-not-found") == ""


async def test_an_expired_certificate_is_renewed_for_the_old_key_only_by_approval(fleet):
    board = await fleet.member("drawer", "aa")
    keys = await fleet.keys()
    long_ago = datetime.now(UTC) - timedelta(days=400)
    csr = base64.b64encode(board.applicant.csr.encode()).decode()
    expired = pki.sign_as_requested(fleet.authorities.broker, csr, usages=(), now=long_ago, seconds=600)
    board.paths.broker_certificate.write_bytes(expired)
    await fleet.client.delete_collection(REQUESTS)  # As the cleaner has done by then.
    assert "has the key of node drawer" in (await board.ask()).text
    await fleet.type("board approve drawer")
    assert await board.ask() is None
    assert pki.not_after(board.paths.broker_certificate.read_bytes()) > datetime.now(UTC)
    assert await fleet.keys() == keys


async def test_a_user_s_request_with_forged_annotations_is_not_listed_and_takes_no_node(fleet):
    await fleet.member("shed", "aa")
    before = await fleet.keys()
    desk = Desk(fleet.client)
    subject = pki.Subject(name="system:node:harmless", organizations=("system:nodes",), serial="aa")
    await fleet.client.create(REQUESTS, request("forged", subject, boards.SIGNER, CLIENT))
    notes = {
        boards.REASON_ANNOTATION: "NoToken",
        boards.CHOSEN_NAME_ANNOTATION: "shed",
        boards.REPLACES_ANNOTATION: before["shed"],
    }
    await fleet.client.patch(REQUESTS, Key("", "forged"), {"metadata": {"annotations": notes}})
    assert await fleet.waiting() == []
    await desk.approve("forged")
    await desk.until("forged", "Issued")
    assert before.items() < (await fleet.keys()).items()


async def test_a_stranger_leaves_few_applications_and_none_from_the_internet(fleet):
    for _ in range(MAX_WAITING_PER_ADDRESS):
        await fleet.handler.join(application(), "10.0.0.9")
    with pytest.raises(TooManyRequests, match="too many boards wait"):
        await fleet.handler.join(application(), "10.0.0.9")
    with pytest.raises(Forbidden, match="needs a join token"):
        await fleet.handler.join(application(), "8.8.8.8")
    for wrong in (b"", b"{}", b'{"csr":"x"}', application("UPPER"), application(serial="a b")):
        with pytest.raises(BadRequest):
            await fleet.handler.join(wrong, "10.0.0.8")
    assert (await fleet.board("pi", "aa").ask()).codes
    await fleet.type("board deny --all")
    assert await fleet.waiting() == []


def test_strangers_neither_wear_the_card_out_nor_command_the_screen(tmp_path, capsys):
    boot = tmp_path / "boot/firmware"
    paths = AgentPaths(tmp_path / "agent")
    boot.mkdir(parents=True)
    for name in ("config.txt", "cmdline.txt", "start4.elf"):
        (boot / name).write_text("x=1\n")
    status = join_status.JoinStatus(paths, tmp_path)
    status.show("code ABCD-EFGH \\e", ["ABCD-EFGH"])
    assert "ABCD-EFGH" in join_status.read(paths)
    assert "ABCD-EFGH" in (boot / join_status.CARD_FILE).read_text()
    assert "ABCD-EFGH \\\\e" in (tmp_path / join_status.ISSUE_FILE).read_text()
    for number in range(1000):
        status.show(str(number), [])
    assert len(capsys.readouterr().err.splitlines()) < 40
    join_status.clear(paths, tmp_path)
    assert not [*tmp_path.rglob("edgekube*"), *tmp_path.rglob("join*")]
