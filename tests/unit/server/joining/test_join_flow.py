"""Tests the whole join flow in one process, with simulated boards, the API server, the signer and the CLI."""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import re
import shutil
import socket
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from edgekube.agent.app.broker_list import joined_brokers
from edgekube.agent.joining.credential_repair import repair_credentials
from edgekube.agent.joining.enroll_process import ServerSearch, ensure_member
from edgekube.agent.joining.enrollment import Enrollment
from edgekube.agent.joining.identity import Applicant
from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import short_code
from edgekube.api.errors import BadRequest, Forbidden, TooManyRequests
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS as REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS, SECRETS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.policy import DEFAULT_POLICY
from edgekube.apiserver.base.request import Response
from edgekube.apiserver.base.routes import (
    Audience,
    Route,
)
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.server import ApiServer
from edgekube.cli import main
from edgekube.cli.parsing import UsageError
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.config import membership
from edgekube.config.joining import authority_history
from edgekube.config.joining import status as join_status
from edgekube.config.joining.join_tokens import JoinToken, build_token_secret
from edgekube.config.joining.messages import JoinRequest
from edgekube.config.options import AgentOptions, ServerOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib import pki
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import parse_time
from edgekube.lib.filesystem.checked import (
    copy_of,
    read_checked_mirror,
    remove_mirrored,
    write_checked_mirror,
)
from edgekube.lib.problems import ProblemError
from edgekube.server.app.addons import ROLE_LABELS
from edgekube.server.app.signing import board_renewer, board_signer
from edgekube.server.controllers.certificates import join_requests as signer
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from edgekube.server.joining.handler import JoinHandler
from edgekube.server.joining.quota import MAX_WAITING_PER_ADDRESS
from edgekube.server.security import ca_rotation, credentials
from tests.support.controllers.certificates import CLIENT, SignerHarness, request
from tests.support.joining import FACTS
from tests.support.served_api import listen_context

pytestmark = pytest.mark.attack("joining host", "joins the cluster without authorization")


class Board:
    """A simulated board with a serial number and its own agent data directory."""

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

    async def try_join(self, token=None):
        """Try to join, and return the reason for waiting, or None if the board has joined."""
        while True:
            waiting = await asyncio.to_thread(
                Enrollment(self.applicant, [self.url], searches=False).attempt, token
            )
            if waiting is None or "not been reviewed yet" not in waiting.text:
                return waiting


class Fleet(SimpleNamespace):
    def board(self, name, serial):
        return Board(self.folder / f"board-{time.monotonic_ns()}", self.url, name, serial)

    async def joined_board(self, name, serial):
        board = self.board(name, serial)
        assert await board.try_join(await self.token()) is None
        return board

    async def run_cli(self, line):
        await asyncio.to_thread(main.run, ["--kubeconfig", str(self.kubeconfig), *line.split()])
        return self.capsys.readouterr().out

    async def token(self, flags=""):
        return JoinToken.parse(await self.run_cli(f"token add {flags}"))

    async def waiting(self):
        return json.loads(await self.run_cli("node list --waiting -o json"))["waiting"]

    async def keys(self):
        nodes = (await self.client.list(NODES)).items
        return {
            node.metadata.name: node.metadata.annotations.get(board_annotations.KEY_ANNOTATION)
            for node in nodes
        }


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
            api.local(
                User(
                    board_annotations.JOIN_USER,
                    ("system:masters",),
                    extra={"edgekube.io/join-token": (token,)},
                )
            )
        )

    async def authority(*_):
        return Response(body=b"".join(handler.authorities))

    handler = JoinHandler(
        client_for=client_for,
        authorities=[authorities.server.certificate],
        broker_authorities=[authorities.broker.certificate],
        local_agent=AgentPaths(tmp_path / "agent"),
        facts=FACTS,
        renew=lambda *args: board_renewer(authorities, client)(*args),  # noqa: PLW0108 - rotated
        admitted=lambda _node: asyncio.sleep(0),
    )
    auditor = Auditor(
        DEFAULT_POLICY,
        SimpleNamespace(
            put=audited.append,
            put_anonymous=audited.append,
            put_failed_authentication=lambda line, _address: audited.append(line),
            run=asyncio.Event().wait,
        ),
    )
    api = ApiServer(api_store, schemas, replace(api_config, auditor=auditor))
    api.routes.add(
        Route("POST", membership.JOIN_PATH, handler=handler.route, allow=Audience.EVERYONE),
        Route("GET", membership.AUTHORITY_PATH, handler=authority, allow=Audience.EVERYONE),
    )
    tls = listen_context(
        paths.tls / "apiserver.crt", paths.tls / "apiserver.key", authority=paths.tls / "client-ca.crt"
    )
    client = Client(api.local(User("admin", ("system:masters",))))
    informers = Informers(client)
    chosen = ControllerOptions(sign_board=lambda *args: board_signer(authorities)(*args))  # noqa: PLW0108 - rotated
    context = ControllerContext(client, informers, chosen, EventBroadcaster(client, chosen.clock))
    tasks = [asyncio.create_task(api.run()), asyncio.create_task(api.serve([listener], tls))]
    await api.ready.wait()
    signing = asyncio.create_task(signer.build(context).run())
    tasks += [signing, asyncio.create_task(informers.run())]

    def rotate():
        """Replace the CAs, as a complete rotation does. The store is not changed."""
        nonlocal authorities
        rotation = ca_rotation.new_rotation(paths.root, overlap_seconds=0, now=datetime.now(UTC))
        ca_rotation.save(paths.root, replace(rotation, phase=ca_rotation.Phase.RETIRED))
        authorities = credentials.prepare(options, paths).authorities
        handler.authorities = authority_history.authorities(paths.api_authority)
        handler.broker_authorities = authority_history.authorities(paths.tls / "broker-ca.crt")
        tls.load_cert_chain(paths.tls / "apiserver.crt", paths.tls / "apiserver.key")
        tls.load_verify_locations(paths.tls / "client-ca.crt")
        return authorities

    yield Fleet(
        api=api,
        rotate=rotate,
        tls=tls,
        paths=paths,
        folder=tmp_path,
        url=f"https://127.0.0.1:{port}",
        kubeconfig=paths.kubeconfig,
        capsys=capsys,
        client=client,
        handler=handler,
        authorities=authorities,
        audited=audited,
        signing=signing,
    )
    await cancel_and_wait(*tasks)
    listener.close()


def join_request(name="unknown", **kwargs):
    subject = pki.Subject(name=f"system:node:{name}", organizations=("system:nodes",), **kwargs)
    return msgspec.json.encode(JoinRequest(pki.request(pki.new_key(), subject).decode()))


async def test_node_without_a_join_token_joins_only_after_an_administrator_approves_its_request(fleet):
    board = fleet.board("pi", "10000000aa")
    twin = fleet.board("pi", "10000000aa")
    (code,) = (await board.try_join()).codes
    assert re.fullmatch(r"[2-9A-HJ-NP-Z]{4}-[2-9A-HJ-NP-Z]{4}", code)
    listed = " ".join((await fleet.run_cli("node list --waiting")).split())
    assert f"pi {code} 10000000aa Raspberry Pi 4 127.0.0.1 new board without a join token" in listed
    (other,) = (await twin.try_join()).codes
    assert (await board.try_join()).codes == (code,)
    assert await fleet.keys() == {}
    with pytest.raises(UsageError, match="2 waiting boards are named"):
        await fleet.run_cli("node approve pi")
    with pytest.raises(UsageError, match="2222-2222"):
        await fleet.run_cli("node approve pi --code 2222-2222")
    await fleet.run_cli(f"node deny {other}")
    await fleet.run_cli(f"node approve {code.lower()}")
    assert await board.try_join() is None
    assert "denied" in (await twin.try_join(await fleet.token())).text
    assert await fleet.keys() == {"pi": pki.key_fingerprint(board.applicant.key)}
    assert await fleet.waiting() == []


async def test_approving_a_join_code_does_not_approve_a_node_whose_name_equals_that_code(fleet):
    await fleet.board("7ayu-7xxk", "10000000aa").try_join()
    with pytest.raises(UsageError, match="no board with the code"):
        await fleet.run_cli("node approve 7ayu-7xxk")


async def test_removing_a_node_does_not_approve_a_pending_join_request_with_the_same_name(fleet):
    token = await fleet.token()
    stolen, spare, twin = (fleet.board(*each) for each in (("pi", "aa"), ("spare", "bb"), ("pi", "cc")))
    assert [bool(await board.try_join(token)) for board in (stolen, spare, twin)] == [False, False, True]
    assert "do not recognize: spare" in await fleet.run_cli("node remove pi --revoke-token")
    assert await twin.try_join(token)
    assert (await fleet.keys()).keys() == {"spare"}


async def test_name_of_a_removed_node_needs_a_token_that_was_created_for_it_after_the_removal(fleet):
    tokens = [await fleet.token("--node-name pi")]
    await fleet.joined_board("pi", "aa")
    tokens += [await fleet.token(), await fleet.token("--node-name pi")]
    waiting = fleet.board("pi", "bb")
    assert "belongs to another board" in (await waiting.try_join(tokens[1])).text
    await fleet.client.delete(NODES, Key("", "pi"))
    for token in (*tokens, await fleet.token()):
        assert "belonged to a removed node" in str(await fleet.board("pi", "cc").try_join(token))
    assert "belonged to a removed node" in str(await waiting.try_join(tokens[1]))
    assert await fleet.keys() == {}

    token = await fleet.token("--node-name pi --uses 5")
    assert await waiting.try_join(token) is None
    assert waiting.node == "pi"
    await fleet.run_cli("node remove pi")
    remove_mirrored(waiting.paths.membership)
    assert "belonged to a removed node" in str(await waiting.try_join(token))


@pytest.mark.parametrize(
    ("arguments", "name", "pods"),
    [("{}", "pi-bb", ["other", "pi"]), ("{} --name pi --replace", "pi", ["other"]), ("pi", "pi", ["other"])],
)
async def test_name_of_a_removed_node_is_given_only_if_typed_and_without_its_pods(
    fleet, arguments, name, pods
):
    await fleet.joined_board("pi", "aa")
    account = core_v1.ServiceAccount(metadata=meta_v1.ObjectMeta(namespace="default", name="default"))
    await fleet.client.create(SERVICE_ACCOUNTS, account)
    for node in ("pi", "other"):
        spec = core_v1.PodSpec(node_name=node, containers=(core_v1.Container(name="c", image="i"),))
        meta = meta_v1.ObjectMeta(namespace="default", name=node)
        await fleet.client.create(PODS, core_v1.Pod(metadata=meta, spec=spec))
    await fleet.run_cli("node remove pi")
    board = fleet.board("pi", "bb")
    await fleet.run_cli("node approve " + arguments.format(*(await board.try_join()).codes))
    assert await board.try_join() is None
    assert board.node == name
    assert [pod.metadata.name for pod in (await fleet.client.list(PODS)).items] == pods


async def test_name_of_a_removed_node_cannot_be_assembled_from_a_name_and_a_serial_number(fleet):
    await fleet.joined_board("shop", "aa")
    await fleet.joined_board("shop-2", "bb")
    await fleet.run_cli("node remove shop-2")
    board = fleet.board("shop", "2")
    with pytest.raises(UsageError, match="belonged to a removed node"):
        await fleet.run_cli(f"node approve {(await board.try_join()).codes[0]}")
    await fleet.run_cli(f"node approve {(await board.try_join()).codes[0]} --name shop-2")
    assert await board.try_join() is None
    assert board.node == "shop-2"


async def test_name_of_a_removed_node_is_available_to_the_agent_on_the_servers_machine(fleet):
    await fleet.joined_board("pi", "aa")
    await fleet.run_cli("node remove pi")
    local = Board(fleet.folder, fleet.url, "pi", "bb")
    assert await local.try_join(await fleet.token()) is None
    assert local.node == "pi"


async def test_removing_a_node_revokes_the_unused_tokens_for_its_name(fleet):
    await fleet.joined_board("pi", "aa")
    kept_by_thief, for_spare = [
        JoinToken.parse(await fleet.run_cli(f"token add --uses=1 --node-name={name}"))
        for name in ("pi", "spare")
    ]
    await fleet.run_cli("node remove pi --revoke-token")
    refusal = await fleet.board("pi", "bb").try_join(kept_by_thief)
    assert refusal is not None
    assert f"join token {kept_by_thief.id} is unknown" in refusal.text
    assert await fleet.board("spare", "cc").try_join(for_spare) is None
    assert (await fleet.keys()).keys() == {"spare"}


def test_join_approval_code_depends_on_the_node_key_the_nonce_and_the_cluster_ca():
    assert len({short_code(key, nonce, authority=ca) for key in "ab" for nonce in "ab" for ca in "ab"}) == 8


async def test_expired_unknown_and_foreign_join_tokens_are_rejected_with_distinct_messages(fleet):
    board = fleet.board("pi", "aa")
    good = await fleet.token()
    expired = JoinToken.new(good.authority)
    await fleet.client.create(
        SECRETS, build_token_secret(expired, description="", expiration="2020-03-04T05:06:07Z")
    )
    message = f"join token {expired.id} expired on 2020-03-04 05:06 UTC"
    assert message in (await board.try_join(expired)).text
    assert [each["message"] for each in await fleet.waiting()] == [message]
    assert re.search(f"{expired.id} +Expired", await fleet.run_cli("token list"))
    assert "is unknown" in (await board.try_join(JoinToken.new(good.authority))).text
    assert "is unknown" in (await board.try_join(JoinToken(good.authority, good.id, "0" * 16))).text
    assert "another cluster's server" in (await board.try_join(JoinToken.new("0" * 64))).text
    assert (await board.try_join(JoinToken.parse(await fleet.run_cli("token ca-hash")))).codes
    assert await fleet.keys() == {}
    assert await board.try_join(good) is None
    assert any(f'["{good.id}"]'.encode() in line for line in fleet.audited)


async def test_join_token_enforces_its_use_count_serial_number_and_node_name(fleet):
    token = await fleet.token("--uses 2")
    answers = await asyncio.gather(*(fleet.board(f"pi{n}", f"a{n}").try_join(token) for n in range(4)))
    assert ["is used up" in each.text for each in answers if each] == [True, True]
    assert re.search(r"UsedUp .* 2/2", await fleet.run_cli("token list"))
    token = await fleet.token("--ttl 0 --serial bb --node-name shed")
    assert "a different serial number" in (await fleet.board("shed", "cc").try_join(token)).text
    assert "a different name" in (await fleet.board("barn", "bb").try_join(token)).text
    board = fleet.board("shed", "bb")
    assert await board.try_join(token) is None
    remove_mirrored(board.paths.membership)
    assert await board.try_join(token) is None, (
        "repeating a join after a power cut should not consume another use of the token"
    )
    assert len(await fleet.keys()) == 3


async def test_only_one_board_gets_a_node_name_that_several_joining_boards_request_at_once(fleet):
    token = await fleet.token()
    three = [fleet.board("raspberrypi", f"1000000{n}") for n in range(3)]
    answers = await asyncio.gather(*(board.try_join(token) for board in three))
    (second, second_waiting), (third, third_waiting) = [
        pair for pair in zip(three, answers, strict=True) if pair[1]
    ]
    assert (
        "the name raspberrypi belongs to another board. Approve the new board as raspberrypi-1000000"
        in second_waiting.text
    )
    before = await fleet.keys()
    with pytest.raises(UsageError, match="--replace"):
        await fleet.run_cli(f"node approve {second_waiting.codes[0]} --name raspberrypi")
    await fleet.run_cli(f"node approve {second_waiting.codes[0]}")
    await fleet.run_cli(f"node approve {third_waiting.codes[0]} --name attic")
    assert [await second.try_join(token), await third.try_join(token)] == [None, None]
    assert (second.node, third.node) == (f"raspberrypi-{second.applicant.serial}", "attic")
    assert before.items() < (await fleet.keys()).items()


@pytest.mark.parametrize(
    ("name", "serial", "flags"),
    [
        ("shed", "aa", "--replace"),
        ("raspberrypi", "aa", "--name shed --replace"),
        ("shed", "bb", "--replace"),
    ],
    ids=["new card", "new card with another host name", "new board"],
)
async def test_replacing_a_node_requires_approval_and_keeps_its_labels_and_taints(fleet, name, serial, flags):
    old = await fleet.joined_board("shed", "aa")
    new = fleet.board(name, serial)
    patch = {
        "metadata": {"labels": {"room": "shed"}},
        "spec": {"taints": [{"key": "damp", "effect": "NoSchedule"}]},
    }
    before = await fleet.client.patch(NODES, Key("", "shed"), patch)
    waiting = await new.try_join(await fleet.token())
    assert f"edgekube node approve {waiting.codes[0]} --name shed --replace\n" in waiting.text
    assert "add: --name NODE --replace" in await fleet.run_cli("node list")
    assert await old.try_join() is None
    await fleet.run_cli(f"node approve {name} {flags}")
    assert await new.try_join() is None
    after = await fleet.client.get(NODES, Key("", new.node))
    assert (after.metadata.uid, after.metadata.labels, after.spec) == (
        before.metadata.uid,
        before.metadata.labels,
        before.spec,
    )
    assert "was removed" in (await old.try_join()).text


async def test_board_with_a_copied_sd_card_does_not_take_over_the_node_or_its_pods(fleet):
    first = await fleet.joined_board("shed", "aa")
    copy = fleet.board("shed", "bb")
    first.paths.desired_state.mkdir()
    shutil.copytree(first.paths.root, copy.paths.root)
    assert "moved or copied from the board shed" in (await copy.try_join()).text
    assert copy.paths.key.read_bytes() == first.paths.key.read_bytes(), (
        "the key should be kept, because the card may return to its original board"
    )
    await fleet.run_cli("node approve shed")
    assert await copy.try_join() is None
    assert (copy.node, copy.paths.desired_state.exists(), copy.applicant.is_member) == (
        "shed-bb",
        False,
        True,
    )
    assert len(set((await fleet.keys()).values())) == 2
    assert await first.try_join() is None


async def test_removed_node_cannot_rejoin_even_by_replaying_its_join_request(fleet):
    board = fleet.board("fence", "aa")
    token = await fleet.token("--uses 1")
    assert await board.try_join(token) is None
    await fleet.client.patch(NODES, Key("", "fence"), {"metadata": {"finalizers": ["example.com/slow"]}})
    assert f"edgekube token remove {token.id}" in await fleet.run_cli("node remove fence")
    refused = await board.try_join()
    assert "was removed" in refused.text and refused.has_verified_response
    replayed = msgspec.json.encode(JoinRequest(board.applicant.csr, token=token.bearer))
    assert "used up" in (await fleet.handler.join(replayed, "10.0.0.9")).message
    assert "is being deleted" in (await fleet.board("fence", "bb").try_join(await fleet.token())).text
    assert await fleet.keys() == {"fence": None}
    assert await fleet.run_cli("node remove nobody --ignore-not-found") == ""


async def test_renewing_an_expired_node_certificate_requires_approval_and_keeps_the_key(fleet):
    board = await fleet.joined_board("drawer", "aa")
    keys = await fleet.keys()
    long_ago = datetime.now(UTC) - timedelta(days=400)
    csr = base64.b64encode(board.applicant.csr.encode()).decode()
    expired = pki.sign_as_requested(fleet.authorities.broker, csr, usages=(), now=long_ago, seconds=600)
    write_checked_mirror(board.paths.broker_certificate, expired)
    await fleet.client.delete_collection(REQUESTS)  # The CSR cleaner would have deleted them by now.
    assert "has the key of node drawer" in (await board.try_join()).text
    await fleet.run_cli("node approve drawer")
    assert await board.try_join() is None
    assert pki.not_after(board.paths.broker_certificate.read_bytes()) > datetime.now(UTC)
    assert await fleet.keys() == keys


def assert_switched(board, authorities):
    paths = board.paths
    assert read_checked_mirror(paths.api_authority) == authorities.server.certificate
    assert read_checked_mirror(paths.broker_authority) == authorities.broker.certificate
    assert pki.is_issued_by(read_checked_mirror(paths.api_certificate), authorities.client.certificate)
    pair = pki.KeyPair(read_checked_mirror(paths.broker_certificate), read_checked_mirror(paths.key))
    assert pki.is_intact_pair(pair, authorities.broker.certificate)
    assert membership.load(paths.membership).authority == pki.fingerprint(authorities.server.certificate)


async def test_node_that_missed_two_ca_rotations_switches_without_approval_and_keeps_its_pods(fleet):
    board = await fleet.joined_board("shed", "aa")
    board.paths.desired_state.mkdir()
    fleet.rotate()
    authorities = fleet.rotate()
    assert await board.try_join() is None
    assert_switched(board, authorities)
    assert board.paths.desired_state.exists()


@pytest.mark.attack("stolen server", "impersonates the server after a CA rotation")
async def test_switched_node_never_trusts_the_old_ca_again_even_with_its_old_token(fleet, tmp_path):
    token = await fleet.token()
    switched, offline = [await fleet.joined_board(name, name) for name in ("aa", "bb")]
    stolen = shutil.copytree(fleet.paths.tls, tmp_path / "stolen")
    authorities = fleet.rotate()
    assert await switched.try_join() is None
    (tmp_path / "token").write_text(str(token))
    assert ensure_member(AgentOptions(token_file=tmp_path / "token"), switched.paths).node_name == "aa"
    # The thief offers both CAs, but can sign only with the old one.
    fleet.tls.load_cert_chain(stolen / "apiserver.crt", stolen / "apiserver.key")
    for each in (None, token):
        assert "CERTIFICATE_VERIFY_FAILED" in (await switched.try_join(each)).text
    assert_switched(switched, authorities)
    assert await offline.try_join() is None, "a node that has not switched still trusts the old CA"


@pytest.mark.attack("stolen board", "uses a CA rotation to get new certificates")
async def test_ca_rotation_renews_no_certificate_that_is_expired_foreign_or_of_a_removed_node(fleet):
    expired, borrower, removed, healthy = [await fleet.joined_board(name, name) for name in "abcd"]
    long_ago = datetime.now(UTC) - timedelta(days=400)
    subject = pki.Subject(name=pki.common_name(read_checked_mirror(expired.paths.broker_certificate)))
    csr = base64.b64encode(pki.request(expired.applicant.key, subject)).decode()
    old = pki.sign_as_requested(fleet.authorities.broker, csr, usages=(), now=long_ago, seconds=600)
    await fleet.run_cli("node remove c")
    fleet.rotate()

    async def request_with(board, certificate):
        claim = JoinRequest(
            board.applicant.csr, certificate_end=time.time() + 999, certificate=certificate.decode()
        )
        return await fleet.handler.join(msgspec.json.encode(claim), "10.0.0.9")

    valid = read_checked_mirror(healthy.paths.broker_certificate)
    assert "has the key of node a" in (await request_with(expired, old)).message
    assert "has the key of node b" in (await request_with(borrower, valid)).message
    assert "was removed" in (await removed.try_join()).text
    # Many nodes behind one address can switch, even if that address has reached its rate limit.
    flood = [fleet.handler.join(b'{"csr":"x"}', "10.0.0.9") for _ in range(99)]
    assert TooManyRequests in map(type, await asyncio.gather(*flood, return_exceptions=True))
    assert (await request_with(healthy, valid)).certificates


@pytest.mark.attack("stolen server", "keeps nodes from switching to the new CAs")
async def test_certificate_of_a_former_ca_cannot_use_up_the_rate_limit_of_another_node(fleet):
    board = await fleet.joined_board("shed", "aa")
    fleet.rotate()
    # The buckets of this limit do not refill during the test.
    limit = fleet.handler._switching_limit
    fleet.handler._switching_limit = SimpleNamespace(take=lambda source, _now: limit.take(source, 0.0))
    fleet.handler._unauthenticated_limit = SimpleNamespace(take=lambda *_: False)
    certificate = read_checked_mirror(board.paths.broker_certificate).decode()

    def request_of(csr):
        return msgspec.json.encode(
            JoinRequest(csr, certificate_end=time.time() + 999, certificate=certificate)
        )

    own = request_of(board.applicant.csr)
    for body, address in (
        (request_of(fleet.board("shed", "aa").applicant.csr), "10.0.0.9"),
        (own, "10.0.0.66"),
    ):
        flood = [fleet.handler.join(body, address) for _ in range(32)]
        assert TooManyRequests in map(type, await asyncio.gather(*flood, return_exceptions=True))
    assert (await fleet.handler.join(own, "10.0.0.9")).certificates


@pytest.mark.attack("stolen server", "keeps a server busy with slow signatures")
async def test_request_over_the_rate_limit_is_refused_before_a_slow_signature_is_verified(fleet, monkeypatch):
    board = await fleet.joined_board("shed", "aa")
    fleet.rotate()
    fleet.handler._unauthenticated_limit = SimpleNamespace(take=lambda *_: False)
    certificate = read_checked_mirror(board.paths.broker_certificate).decode()
    parse_request = Mock(wraps=pki.parse_request)
    monkeypatch.setattr(pki, "parse_request", parse_request)

    async def request_with(csr):
        message = JoinRequest(csr, certificate_end=time.time() + 999, certificate=certificate)
        return await fleet.handler.join(msgspec.json.encode(message), "10.0.0.9")

    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    for key in (rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP521R1())):
        with pytest.raises(TooManyRequests):
            await request_with(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode())
    with pytest.raises(TooManyRequests):
        await request_with("not a certificate request")
    parse_request.assert_not_called()
    assert (await request_with(board.applicant.csr)).certificates
    parse_request.assert_called()


async def test_node_records_the_expiry_of_its_newest_certificates_and_cannot_change_it(fleet):
    board = await fleet.joined_board("shed", "aa")
    key = Key("", "shed")
    outdated = {"metadata": {"annotations": {"edgekube.io/certificate-expiry": "2001-01-01T00:00:00Z"}}}

    async def assert_recorded():
        annotations = (await fleet.client.get(NODES, key)).metadata.annotations
        end = pki.not_after(read_checked_mirror(board.paths.api_certificate))
        assert parse_time(annotations["edgekube.io/certificate-expiry"]) == end.timestamp()

    await assert_recorded()
    with pytest.raises(Forbidden, match="not allowed to modify the annotations"):
        await Client(fleet.api.local(node_user("shed"))).patch(NODES, key, outdated)
    await fleet.client.patch(NODES, key, outdated)
    fleet.rotate()
    assert await board.try_join() is None
    await assert_recorded()


async def test_card_with_a_token_from_before_a_ca_rotation_joins_after_approval(fleet):
    token = await fleet.token()
    await fleet.client.delete(SECRETS, token.key)
    board = fleet.board("shed", "aa")
    assert "is unknown" in (await board.try_join(token)).text
    authorities = fleet.rotate()
    (code,) = (await board.try_join(token)).codes
    await fleet.run_cli(f"node approve {code}")
    assert await board.try_join(token) is None
    assert_switched(board, authorities)


@pytest.mark.attack("stolen server", "uses the key of the server's own node after a CA rotation")
async def test_only_the_node_on_the_servers_machine_replaces_its_key_without_approval(fleet):
    own = Board(fleet.folder, fleet.url, "own", "aa")
    assert await own.try_join(await fleet.token()) is None
    thief = fleet.board("own", "aa")
    shutil.copytree(own.paths.root, thief.paths.root)
    assert await thief.try_join() is None
    authorities = fleet.rotate()
    options = AgentOptions(token_file=fleet.paths.node_token)
    assert ensure_member(options, own.paths).node_name == "own", "the agent should start with the new token"
    for board in (thief, own):
        Applicant.load(board.paths, "own", files=SystemFiles(board.root), replace_key=True)
    assert "was removed" in (await thief.try_join()).text
    assert await own.try_join() is None
    assert_switched(own, authorities)
    assert await fleet.keys() == {"own": pki.key_fingerprint(read_checked_mirror(own.paths.key))}
    remove_mirrored(thief.paths.next_key)
    assert "was removed" in (await thief.try_join()).text


@pytest.mark.attack("stolen server", "uses the old key of the server's own node after a snapshot is restored")
async def test_restored_old_key_of_the_servers_own_node_gets_no_certificates(fleet):
    own = Board(fleet.folder, fleet.url, "own", "aa")
    assert await own.try_join(await fleet.token()) is None
    other = await fleet.joined_board("other", "bb")
    thief = fleet.board("own", "aa")
    shutil.copytree(own.paths.root, thief.paths.root)
    restored = {"metadata": {"annotations": {board_annotations.KEY_ANNOTATION: (await fleet.keys())["own"]}}}
    authorities = fleet.rotate()
    Applicant.load(own.paths, "own", files=SystemFiles(own.root), replace_key=True)
    assert await own.try_join() is None
    await fleet.client.patch(NODES, Key("", "own"), restored)
    waiting = await thief.try_join()
    assert waiting is not None
    assert "must replace its key" in waiting.text
    assert await other.try_join() is None
    assert_switched(other, authorities)


@pytest.mark.attack("stolen server", "uses the key of the server's own node after a CA rotation")
@pytest.mark.parametrize("is_other_server", [False, True])
async def test_old_key_of_a_servers_node_gets_no_certificates_while_its_agent_is_stopped(
    fleet, is_other_server
):
    own = Board(fleet.folder, fleet.url, "own", "aa")
    assert await own.try_join(await fleet.token()) is None
    thief = fleet.board("own", "aa")
    shutil.copytree(own.paths.root, thief.paths.root)
    if is_other_server:
        await fleet.client.patch(NODES, Key("", "own"), {"metadata": {"labels": ROLE_LABELS}})
        fleet.handler.local_agent = AgentPaths(fleet.folder / "elsewhere")
    authorities = fleet.rotate()
    waiting = await thief.try_join()
    assert waiting is not None
    assert "must replace its key" in waiting.text
    assert not waiting.codes, "an agent that waits for approval would not try again with a new key"
    fleet.handler.local_agent = own.paths
    Applicant.load(own.paths, "own", files=SystemFiles(own.root), replace_key=True)
    assert await own.try_join() is None
    assert_switched(own, authorities)


async def test_agent_on_a_server_replaces_its_key_whichever_token_it_joined_with(fleet):
    own = Board(fleet.folder, fleet.url, "own", "aa")
    assert await own.try_join(await fleet.token()) is None
    neighbor = shutil.copytree(own.paths.root, fleet.folder / "second-agent")

    def replaces_key(data_dir):
        member = membership.load(own.paths.membership)
        search = ServerSearch(AgentOptions(data_dir=data_dir), member, transport=Mock(), found=Mock())
        return "--replace-key" in search._prepare_command(fleet.url)

    assert not replaces_key(own.paths.root)
    fleet.rotate()
    assert replaces_key(own.paths.root)
    assert not replaces_key(neighbor)


async def test_switch_to_new_cas_and_a_new_key_is_completed_after_a_crash_at_any_step(fleet, monkeypatch):
    board = Board(fleet.folder, fleet.url, "own", "aa")
    assert await board.try_join(await fleet.token()) is None
    before = shutil.copytree(board.paths.root, fleet.folder / "before")
    old_key = {"metadata": {"annotations": {board_annotations.KEY_ANNOTATION: (await fleet.keys())["own"]}}}
    authorities = fleet.rotate()
    rename = os.replace
    for crash_at in itertools.count():
        shutil.rmtree(board.paths.root)
        shutil.copytree(before, board.paths.root)
        await fleet.client.patch(NODES, Key("", "own"), old_key)
        Applicant.load(board.paths, "own", files=SystemFiles(board.root), replace_key=True)
        steps = itertools.count()

        def crashing_rename(*args, steps=steps, crash_at=crash_at, **kwargs):
            if next(steps) == crash_at:
                raise InterruptedError
            rename(*args, **kwargs)

        with monkeypatch.context() as patch, contextlib.suppress(InterruptedError):
            patch.setattr(os, "replace", crashing_rename)
            assert await board.try_join() is None
            break
        assert repair_credentials(board.paths).lost == ()
        # The agent sends another request only if it cannot verify the broker.
        if read_checked_mirror(board.paths.broker_authority) != authorities.broker.certificate:
            assert await board.try_join() is None
        assert_switched(board, authorities)
    assert crash_at > 10


def empty_both_copies(*paths):
    for path in paths:
        path.write_bytes(b"")
        copy_of(path).write_bytes(b"")


async def test_node_requests_lost_certificates_and_cas_again_without_approval(fleet):
    board = await fleet.joined_board("shed", "aa")
    paths = board.paths
    await fleet.client.delete_collection(REQUESTS)
    lost = (paths.api_authority, paths.broker_authority, paths.broker_certificate)
    empty_both_copies(*lost)
    assert repair_credentials(paths).lost == lost
    assert await board.try_join() is None
    assert repair_credentials(paths).lost == ()
    assert read_checked_mirror(paths.api_authority) == fleet.authorities.server.certificate


async def test_node_that_has_lost_both_certificates_needs_approval(fleet):
    board = await fleet.joined_board("shed", "aa")
    await fleet.client.delete_collection(REQUESTS)
    empty_both_copies(board.paths.api_certificate, board.paths.broker_certificate)
    (code,) = (await board.try_join()).codes
    await fleet.run_cli(f"node approve shed --code {code}")
    assert await board.try_join() is None
    assert repair_credentials(board.paths).lost == ()


@pytest.mark.attack("stolen board", "requests another name with the key of an existing node")
async def test_approving_a_name_does_not_admit_the_key_of_a_node_with_another_name(fleet):
    board = await fleet.joined_board("vault", "aa")
    await fleet.client.delete_collection(REQUESTS)
    empty_both_copies(board.paths.api_certificate, board.paths.broker_certificate)
    remove_mirrored(board.paths.membership)
    board.name = "garden"
    (code,) = (await board.try_join()).codes
    with pytest.raises(UsageError, match="it has the key of the node vault"):
        await fleet.run_cli("node approve garden")
    await fleet.run_cli(f"node approve {code} --name vault")
    assert await board.try_join() is None


async def test_node_that_has_lost_every_record_of_its_ca_trusts_no_server_without_a_token(fleet):
    board = await fleet.joined_board("shed", "aa")
    remove_mirrored(board.paths.api_authority)
    remove_mirrored(board.paths.membership)
    with pytest.raises(ProblemError, match="cannot verify its server"):
        await board.try_join()
    assert await board.try_join(await fleet.token()) is None


@pytest.mark.parametrize("serial", ["aa", ""])
async def test_node_that_has_lost_its_key_keeps_its_name_and_pods_after_approval(fleet, serial):
    board = await fleet.joined_board("shed", serial)
    board.paths.desired_state.mkdir()
    empty_both_copies(board.paths.key)
    waiting = await board.try_join()
    assert "node.key is damaged or missing" in waiting.text
    await fleet.run_cli(f"node approve shed --code {waiting.codes[0]} --replace")
    assert await board.try_join() is None
    assert await fleet.keys() == {"shed": pki.key_fingerprint(read_checked_mirror(board.paths.key))}
    assert board.paths.desired_state.exists()


async def test_csr_annotated_to_imitate_a_join_request_cannot_replace_an_existing_node(fleet):
    await fleet.joined_board("shed", "aa")
    before = await fleet.keys()
    harness = SignerHarness(fleet.client)
    subject = pki.Subject(name="system:node:harmless", organizations=("system:nodes",), serial="aa")
    await fleet.client.create(REQUESTS, request("forged", subject, board_annotations.SIGNER, CLIENT))
    annotations = {
        board_annotations.REASON_ANNOTATION: "NoToken",
        board_annotations.CHOSEN_NAME_ANNOTATION: "shed",
        board_annotations.REPLACES_ANNOTATION: before["shed"],
    }
    await fleet.client.patch(REQUESTS, Key("", "forged"), {"metadata": {"annotations": annotations}})
    assert await fleet.waiting() == []
    await harness.approve("forged")
    await harness.until("forged", "Issued")
    assert before.items() < (await fleet.keys()).items()


async def test_tokenless_join_requests_are_limited_per_address_and_refused_from_the_internet(fleet):
    for _ in range(MAX_WAITING_PER_ADDRESS):
        await fleet.handler.join(join_request(), "10.0.0.9")
    with pytest.raises(TooManyRequests, match="too many boards are waiting"):
        await fleet.handler.join(join_request(), "10.0.0.9")
    with pytest.raises(Forbidden, match="requires a join token"):
        await fleet.handler.join(join_request(), "8.8.8.8")
    for wrong in (b"", b"{}", b'{"csr":"x"}', join_request("UPPER"), join_request(serial="a b")):
        with pytest.raises(BadRequest):
            await fleet.handler.join(wrong, "10.0.0.8")
    assert (await fleet.board("pi", "aa").try_join()).codes
    await fleet.run_cli("node deny --all")
    assert await fleet.waiting() == []


@pytest.mark.parametrize(("needs_token", "address"), [(True, "10.0.0.9"), (False, "8.8.8.8")])
@pytest.mark.parametrize("reason", ["expired", "used up", "restricted"])
async def test_rejected_token_does_not_satisfy_a_server_that_requires_a_token(
    fleet, needs_token, address, reason
):
    def request_with(token, name):
        message = msgspec.json.decode(join_request(name), type=JoinRequest)
        return msgspec.json.encode(msgspec.structs.replace(message, token=token.bearer))

    fleet.handler.needs_token = needs_token
    token = await fleet.token("--node-name first" if reason == "restricted" else "--uses 1")
    if reason == "expired":
        fleet.handler.clock = lambda: time.time() + 30 * 86400
    else:
        first = request_with(token, "first")
        assert (await fleet.handler.join(first, address)).node_name == "first"
        assert (await fleet.handler.join(first, address)).node_name == "first"
    with pytest.raises(Forbidden, match=f"{reason}.*requires a valid join token"):
        await fleet.handler.join(request_with(token, "second"), address)
    assert await fleet.waiting() == []
    fleet.handler.needs_token = False
    assert (await fleet.handler.join(request_with(token, "second"), "10.0.0.9")).nonce


def test_join_progress_output_is_rate_limited_and_escaped_for_the_login_console(tmp_path, capsys):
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


@pytest.mark.parametrize("flag", ["--name attic", "--name pi --replace"])
async def test_approve_refuses_to_rename_a_board_that_is_already_approved(fleet, flag):
    await fleet.joined_board("pi", "aa")
    (code,) = (await fleet.board("pi", "bb").try_join()).codes
    await fleet.run_cli(f"node approve {code}")
    with pytest.raises(UsageError, match="already approved as pi-bb"):
        await fleet.run_cli(f"node approve {code} --pin 2222-2222-2222 {flag}")
    assert "approved" in await fleet.run_cli(f"node approve {code} --pin 2222-2222-2222")


async def test_approve_fails_if_the_certificates_are_not_issued_in_time(fleet, monkeypatch):
    (code,) = (await fleet.board("pi", "aa").try_join()).codes
    await cancel_and_wait(fleet.signing)
    monkeypatch.setattr("edgekube.cli.node.approve.SIGNING_TIMEOUT_SECONDS", 0)
    with pytest.raises(UsageError, match="has not issued its certificates"):
        await fleet.run_cli(f"node approve {code}")
    assert "approved" not in fleet.capsys.readouterr().out


@pytest.mark.parametrize("flags", ["--name attic", "--replace"])
async def test_approving_a_name_does_not_replace_the_node_whose_serial_number_the_board_claims(fleet, flags):
    await fleet.joined_board("vault", "aa")
    before = await fleet.keys()
    board = fleet.board("attic", "aa")
    await board.try_join()
    with pytest.raises(UsageError, match="serial number of the node vault"):
        await fleet.run_cli("node approve attic")
    await fleet.run_cli(f"node approve attic {flags}")
    assert await board.try_join() is None
    assert (board.node, (await fleet.keys())["vault"]) == ("attic", before["vault"])


@pytest.mark.attack("LAN host", "claims the name or serial number of a node, and has its code approved")
@pytest.mark.parametrize(
    ("name", "serial", "flags", "refusal"),
    [
        ("attic", "aa", "", "serial number of the node vault"),
        ("vault", "aa", "", "serial number of the node vault"),
        ("vault", "aa", "--replace", "--replace needs the name"),
        ("vault", "bb", "--replace", "--replace needs the name"),
    ],
)
async def test_approving_a_code_replaces_only_a_node_that_the_owner_names(
    fleet, name, serial, flags, refusal
):
    await fleet.joined_board("vault", "aa")
    before = await fleet.keys()
    board = fleet.board(name, serial)
    (code,) = (await board.try_join()).codes
    with pytest.raises(UsageError, match=refusal):
        await fleet.run_cli(f"node approve {code} {flags}")
    assert await fleet.keys() == before
    await fleet.run_cli(f"node approve {code} --name vault --replace")
    assert await board.try_join() is None
    assert await fleet.keys() == {"vault": pki.key_fingerprint(board.applicant.key)}


@pytest.mark.attack("LAN host", "claims the serial number of a node, and is approved on the dashboard")
@pytest.mark.parametrize(("name", "expected"), [("attic", "attic"), ("vault", "vault-aa")])
async def test_approval_without_a_node_name_creates_a_new_node_for_a_known_serial_number(
    fleet, name, expected
):
    await fleet.joined_board("vault", "aa")
    before = await fleet.keys()
    await fleet.client.delete_collection(REQUESTS)
    board = fleet.board(name, "aa")
    await board.try_join()
    (waiting,) = (await fleet.client.list(REQUESTS)).items
    await SignerHarness(fleet.client).approve(waiting.metadata.name)
    assert await board.try_join() is None
    assert (board.node, (await fleet.keys())["vault"]) == (expected, before["vault"])


async def test_new_card_can_replace_a_node_whose_name_ends_with_its_serial_number(fleet):
    await fleet.joined_board("pi", "aa")
    await fleet.joined_board("pi-bb", "bb")
    board = fleet.board("pi", "bb")
    (code,) = (await board.try_join()).codes
    await fleet.run_cli(f"node approve {code} --name pi-bb --replace")
    assert await board.try_join() is None
    assert board.node == "pi-bb"


async def test_node_that_has_found_a_new_server_refuses_the_replaced_one(fleet):
    def serve_as(server_id, *replaced):
        fleet.handler.facts = msgspec.structs.replace(FACTS, server_id=server_id, replaced_servers=replaced)

    serve_as("old")
    board = await fleet.joined_board("pi3", "aa")
    serve_as("new", "old")
    assert await board.try_join() is None
    serve_as("old")
    assert "was replaced by another server" in (await board.try_join()).text
    options = AgentOptions(server="https://old.example:6443")
    assert "old.example" not in str(joined_brokers(options, membership.load(board.paths.membership)))

    serve_as("restored from a backup")
    assert await board.try_join() is None
    assert "old.example" in str(joined_brokers(options, membership.load(board.paths.membership)))
