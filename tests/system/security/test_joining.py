"""
Attacks on joining, and its bad days, on two LANs; each test notes what the board or the attacker got.

node1 is a member. node3, node5 and client1 are spare machines on its LAN, client2 on the other one, the router on both.
"""

import base64
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from edgekube.config import membership
from edgekube.joining import status as join_status
from edgekube.joining.server.quota import MAX_WAITING
from edgekube.lab import Lab, LabOptions, demo
from edgekube.lib import pki
from edgekube.security.join_tokens import JoinToken
from tests.support.e2e.harness import free_port
from tests.support.waiting import eventually
from tests.system.security.join_lab import SERVER, Site
from tests.system.security.lab import run_pod, server_memory

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(400),
    pytest.mark.attack("joining", "joins without the right to"),
]

STRANGER = (sys.executable, str(Path(__file__).with_name("lan_attacker.py")))
SPARE = ("node3", "node5", "client1", "client2", "router")


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    folder = tmp_path_factory.mktemp("joining")
    demo.place_image(folder / "images")
    images = tuple((folder / "images").iterdir())
    lab = Lab(
        LabOptions(
            directory=folder, name=f"ek-join-{os.getpid()}", port=free_port(), nodes=5, lans=2, images=images
        )
    )
    try:
        lab.start(["master", "node1"])
        lab.wait_ready(["node1"])
        yield lab
    finally:
        lab.down()


@pytest.fixture
def site(lab):
    made = Site(lab)
    lab.start(["client1", "client2", "router"])
    yield made
    print(made.logs())
    for machine in SPARE:
        lab.cut_power(machine)
        shutil.rmtree(made.folder(machine), ignore_errors=True)
    made.kubectl("delete", "--raw", "/apis/certificates.k8s.io/v1/certificatesigningrequests")
    made.kubectl("delete", "nodes", "-l", "kubernetes.io/hostname!=node1")


def shown(card, pattern):
    """Wait until the board shows something, and return that."""
    return eventually(lambda: re.search(pattern, join_status.read(card)), f"the board shows {pattern}", 120)[
        0
    ]


def joined(card):
    eventually(card.membership.exists, "the board has joined", 120)
    return membership.load(card.membership)


def test_insecure_join_needs_one_approval_and_a_removed_node_stays_out(site, record_property):
    card = site.boot_agent("node3", "--insecure-join", serial="10000000c0ffee00")
    line = shown(card, "board approve .*")
    record_property("board shows", join_status.read(card).splitlines()[1:])
    assert re.search(
        rf"node3 +{line.split()[-1]} +10000000c0ffee00 .* 10.50.0.12 ", site.type("board", "list")
    )
    site.type(*line.split())
    site.ready("node3")
    eventually(
        lambda: re.search("node3 +Ready +10000000c0ffee00", site.type("board", "list")), "it is listed"
    )
    assert join_status.read(card) == ""
    site.type("board", "remove", "node3")
    said = eventually(
        lambda: re.search("this board was removed.*", site.log("node3")), "it has asked again", 120
    )
    shown(card, "this board was removed")
    record_property("removed board got", said[0])
    assert "node3" not in site.type("board", "list")


def test_a_board_whose_cable_and_address_come_late_joins(site):
    site.lab.run("client1", ["sh", "-c", "ip link set eth0 down; ip address flush eth0"])
    card = site.enroll("client1", "late", "--server=auto")
    shown(card, "no server answers")
    site.lab.run("client1", ["ip", "link", "set", "eth0", "up"])
    line = shown(card, "board approve .*")
    assert site.waiting()[0]["address"].startswith("fe80:")
    site.type(*line.split())
    site.lab.run("client1", ["ip", "address", "add", "10.50.0.250/24", "dev", "eth0"])
    assert joined(card).server == SERVER


def test_expired_stolen_and_deleted_tokens_make_no_node(site, record_property):
    file = site.token("--ttl", "1s")
    once = site.token("--uses", "1")
    eventually(lambda: "Expired" in site.type("token", "list"), "it has expired")
    card = site.enroll("client1", "late", "--server", SERVER, "--token-file", str(file))
    said = shown(card, "join token .* expired on .*")
    record_property("expired token got", said)
    assert said in site.log("master", "server")
    shutil.copy(once, file)
    joined(card)
    thief = site.enroll("client2", "thief", "--server", SERVER, "--token-file", str(once))
    record_property("stolen token got", shown(thief, "join token .* used up.*"))
    site.type("token", "delete", JoinToken.parse(once.read_text()).id)
    record_property("deleted token got", shown(thief, "join token .* unknown.*"))
    assert "thief" not in site.kubectl("get", "nodes")


def test_a_second_board_with_a_taken_name_gets_no_pod_and_the_first_notices_nothing(site, record_property):
    run_pod(site, "default", "db-0", "node1")
    before = site.containers("node1")
    lost = site.log("master", "server").count("node1 disconnected")
    card = site.boot_agent(
        "node3",
        "--server",
        SERVER,
        "--token-file",
        str(site.token()),
        "--node-name",
        "node1",
        serial="abcd1234",
    )
    record_property("taken name got", shown(card, "the name node1 belongs to another board.*"))
    site.type("board", "approve", "node1")
    site.ready("node1-abcd1234")
    assert (site.containers("node1"), site.containers("node3")) == (before, [])
    assert before and site.log("master", "server").count("node1 disconnected") == lost


@pytest.mark.parametrize("serials", [("aaaa", "bbbb"), ("0", "0")], ids=["with serial numbers", "without"])
def test_a_cloned_card_does_not_share_the_node(site, record_property, serials):
    flags = ("--server", SERVER, "--token-file", str(site.token()), "--node-name", "pi")
    pod = f"db-{serials[0]}x"
    first = site.boot_agent("node3", *flags, serial=serials[0])
    site.ready("pi")
    run_pod(site, "default", pod, "pi")

    def reported():
        status = site.json("get", "pod", pod)["status"]
        return status["hostIP"], status["phase"], status["containerStatuses"][0].get("containerID")

    before = site.containers("node3")
    status = reported()
    shutil.copytree(
        first.root, site.card("node5").root, ignore=shutil.ignore_patterns("podman", "pods", "*.sock")
    )
    begun = time.monotonic()
    copy = site.boot_agent("node5", *flags, serial=serials[1])
    said = shown(copy, "this card was moved or copied.*")
    record_property(f"clone got, {time.monotonic() - begun:.0f} s after its start", said)
    assert site.containers("node5") == []
    site.type(*shown(copy, "board approve .*").split(), "--name", "second")
    site.ready("second")
    site.ready("pi")
    eventually(lambda: reported() == status, "the pod's status is the first board's")
    assert (site.containers("node3"), site.containers("node5")) == (before, [])
    assert ("DuplicateBoard" in site.kubectl("get", "events", "-A")) == (serials[0] == "0")
    run_pod(site, "default", f"own-{pod}", "second")
    site.kubectl("delete", "pod", pod, f"own-{pod}", "--force")


def test_false_masters_and_other_clusters_get_no_board_over_two_lossy_lans(site, record_property):
    file = site.token()
    token = JoinToken.parse(file.read_text())
    neighbour = site.boot_server("client2")
    impostor = site.boot_server("node3")
    site.boot("node5")
    overheard = site.folder("node5") / "overheard"
    with overheard.open("w") as output:
        words = ("setsid", "--fork", *STRANGER, "lie", token.authority, "https://10.50.0.12:6443")
        subprocess.run(site.lab.command("node5", words), stdout=output, check=True)
    with contextlib.ExitStack() as stack:
        for machine in ("master", "client2"):
            site.lab.loss(machine, 20)
            stack.callback(site.lab.loss, machine, 0)
        files = {SERVER: file, "https://10.51.0.250:6443": site.folder("client2") / "server/node-token"}
        cards = [
            (
                server,
                site.enroll("router", f"pi{number}", "--server=auto", "--token-file", str(files[server])),
            )
            for number, server in enumerate([*files] * 3)
        ]
        assert all(joined(card).server == server for server, card in cards)
        record_property("boards with a token", "6 of 6 joined their own cluster")
        card = site.enroll("router", "blank", "--server=auto")
        assert "approved" in impostor("board", "approve", "blank", "--wait=50s", "--pin=2222-2222-2222")
        record_property(
            "false master got", shown(card, "https://10.50.0.12:6443: approved without the board's PIN")
        )
        pin = shown(card, "--pin .*")
        eventually(lambda: any(each["needsPin"] for each in site.waiting()), "the owner is asked for the PIN")
        assert "--pin PIN" in site.edgekube("board", "approve", "blank").stderr
        site.type("board", "approve", "blank", *pin.split())
        assert joined(card).server == SERVER
    assert "blank" not in neighbour("get", "nodes")
    heard = overheard.read_text()
    assert token.secret not in heard and pin.split()[1] not in heard
    site.type("board", "remove", "blank")
    replayed = site.lab.run(
        "node5", ["curl", "-sk", "-d", heard.splitlines()[0], f"{SERVER}/edgekube/v1/join"]
    ).stdout
    record_property("replayed request got", replayed)
    assert json.loads(replayed)["type"] == "pending" and "blank" not in site.kubectl("get", "nodes")


def test_a_member_follows_its_server_to_a_new_address_and_not_another_cluster(site, record_property):
    there = site.boot_server("client1")
    token = site.folder("client1") / "server/node-token"
    card = site.boot_agent("node3", "--server", "https://10.50.0.250:6443", "--token-file", str(token))
    eventually(lambda: " Ready" in there("get", "nodes"), "it is Ready", 120)
    agent = site.lab.run("node3", ["pgrep", "-f", "main agent"]).stdout
    begun = time.monotonic()
    site.lab.run("client1", ["sh", "-c", "ip -4 address flush eth0; ip address add 10.50.0.77/24 dev eth0"])
    eventually(lambda: joined(card).server == "https://10.50.0.77:6443", "it has found its server", 180)
    eventually(lambda: "10.50.0.77:8883" in site.lab.run("node3", ["ss", "-Htn"]).stdout, "it is connected")
    eventually(lambda: " Ready" in there("get", "nodes"), "it is Ready again")
    record_property("back after", f"{time.monotonic() - begun:.0f} s")
    assert site.lab.run("node3", ["pgrep", "-f", "main agent"]).stdout == agent
    assert site.waiting() == []


def test_an_expired_certificate_is_refused_until_one_approval(site, record_property):
    run_pod(site, "default", "db-0", "node1")
    site.lab.cut_power("node1")
    card = site.card("node1")
    tls = site.paths.tls
    key = card.key.read_bytes()
    request = pki.request(key, pki.Subject(name=pki.key_fingerprint(key)[:32]))
    authority = pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key")
    long_ago = datetime.now(UTC) - timedelta(days=400)
    card.broker_certificate.write_bytes(
        pki.sign_as_requested(
            authority, base64.b64encode(request).decode(), usages=["client auth"], now=long_ago, seconds=600
        )
    )
    site.kubectl("delete", "csr", "--all")
    site.lab.power("node1", "on")
    record_property("expired board got", shown(card, "has the key of node node1.*"))
    assert not site.api.node_ready("node1")
    eventually(lambda: site.containers("node1"), "its pod runs meanwhile")
    site.type("board", "approve", "node1")
    site.ready("node1")
    assert card.key.read_bytes() == key


def test_coap_is_not_answered_beyond_the_link(site):
    assert 'rt="edgekube.join"' in site.lab.run("client1", [*STRANGER, "ask", "10.50.0.2"]).stdout
    assert site.lab.run("client2", ["curl", "-sk", f"{SERVER}/healthz"]).stdout == "ok"
    assert site.lab.run("client2", [*STRANGER, "ask", "10.50.0.2"]).stdout == ""


@pytest.mark.parametrize("addresses", [1, 200], ids=["one address", "200 forged addresses"])
def test_ten_thousand_applications_keep_no_board_out(site, record_property, addresses):
    early = site.enroll("router", "early", "--server=auto")
    file = site.token()
    line = shown(early, "board approve .*")
    before = server_memory(site)
    with subprocess.Popen(
        site.lab.command("client1", [*STRANGER, "flood", "10.50.0.2", "10000", str(addresses)])
    ) as flood:
        eventually(lambda: len(site.waiting()) > 1, "the flood has begun")
        joined(site.enroll("router", "invited", "--server=auto", "--token-file", str(file)))
    listed = len(site.waiting()) - 1
    grown = server_memory(site) - before
    assert (flood.returncode, listed < MAX_WAITING, grown < 30) == (0, True, True)
    begun = time.monotonic()
    late = site.enroll("router", "late", "--server=auto")
    eventually(lambda: "board approve" in join_status.read(late), "a board that came after it is listed", 200)
    record_property(
        "flood got",
        f"{listed} listed, {grown:.1f} MiB; a later board was listed after {time.monotonic() - begun:.0f} s",
    )
    site.type(*line.split())
    joined(early)
    assert "Traceback" not in site.log("master", "server")
