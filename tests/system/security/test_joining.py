"""Tests attacks and failures during joining, on a lab with two LANs.

node1 has already joined. node3, node5 and client1 are spare machines on its LAN, client2 is on the other LAN,
and the router is on both. The tests record the messages that the node or the attacker received.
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
from edgekube.config.joining import status as join_status
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.lab import Lab, LabOptions, demo
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked_mirror
from edgekube.server.joining.quota import MAX_WAITING
from tests.support import cluster_logs
from tests.support.e2e.harness import free_port
from tests.support.waiting import eventually
from tests.system.security.attack_helpers import run_pod, server_memory
from tests.system.security.join_lab import SERVER, Site

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(400),
    pytest.mark.attack("joining host", "joins the cluster without authorization"),
]

ATTACKER = (sys.executable, str(Path(__file__).with_name("lan_attacker.py")))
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
        lab.start(["server1", "node1"])
        lab.wait_ready(["node1"])
        yield lab
    finally:
        lab.down()


@pytest.fixture
def site(lab):
    site = Site(lab)
    lab.start(["client1", "client2", "router"])
    yield site
    print(site.logs())
    cluster_logs.CHECK.collect()
    for machine in SPARE:
        lab.cut_power(machine)
        lab.disk(machine).delete()
        shutil.rmtree(lab.log_dir(machine), ignore_errors=True)
    site.kubectl("delete", "--raw", "/apis/certificates.k8s.io/v1/certificatesigningrequests")
    site.kubectl("delete", "nodes", "-l", "kubernetes.io/hostname!=node1")
    for name in site.kubectl("get", "configmaps", "-n", "kube-system", "-o", "name").split():
        if name.startswith("configmap/node-name.") and not name.endswith(".node1"):
            site.kubectl("delete", "-n", "kube-system", name)


def wait_for_join_status(card, pattern):
    """Wait until the node's join status matches `pattern`, and return the matching text."""
    return eventually(
        lambda: re.search(pattern, join_status.read(card)), f"the join status matches {pattern}", 120
    )[0]


def wait_until_joined(card):
    """Wait until the node has joined, and return its membership record."""
    eventually(card.membership.exists, "the node has joined", 120)
    return membership.load(card.membership)


def test_node_with_insecure_join_flag_joins_after_approval_and_cannot_rejoin_after_removal(
    site, record_property
):
    card = site.boot_agent("node3", "--insecure-join", serial="10000000c0ffee00")
    line = wait_for_join_status(card, "node approve .*")
    record_property("join status", join_status.read(card).splitlines()[1:])
    assert re.search(
        rf"node3 +{line.split()[-1]} +10000000c0ffee00 .* 10.50.0.12 ", site.run_cli("node", "list")
    )
    site.run_cli(*line.split())
    site.ready("node3")
    eventually(
        lambda: re.search("node3 +Ready .* 10000000c0ffee00", site.run_cli("node", "list", "-o", "wide")),
        "the node is listed as Ready",
    )
    assert join_status.read(card) == ""
    site.run_cli("node", "remove", "node3")
    message = eventually(
        lambda: re.search("this board was removed.*", site.log("node3")),
        "the removed node has tried to join again",
        120,
    )
    wait_for_join_status(card, "this board was removed")
    record_property("message for the removed node", message[0])
    assert "node3" not in site.run_cli("node", "list")


def test_node_joins_when_its_network_and_ip_address_come_up_late(site):
    site.lab.run("client1", ["sh", "-c", "ip link set eth0 down; ip address flush eth0"])
    card = site.enroll("client1", "late", "--server=auto")
    wait_for_join_status(card, "no server answers")
    site.lab.run("client1", ["ip", "link", "set", "eth0", "up"])
    line = wait_for_join_status(card, "node approve .*")
    assert site.waiting()[0]["address"].startswith("fe80:")
    site.run_cli(*line.split())
    site.lab.run("client1", ["ip", "address", "add", "10.50.0.250/24", "dev", "eth0"])
    assert wait_until_joined(card).server == SERVER


def test_join_token_is_rejected_when_expired_exhausted_or_deleted(site, record_property):
    file = site.token("--ttl", "1s")
    once = site.token("--uses", "1")
    eventually(lambda: "Expired" in site.run_cli("token", "list"), "the token has expired")
    card = site.enroll("client1", "late", "--server", SERVER, "--token-file", str(file))
    message = wait_for_join_status(card, "join token .* expired on .*")
    record_property("message for the expired token", message)
    assert message in site.log("server1", "server")
    shutil.copy(once, file)
    wait_until_joined(card)
    thief = site.enroll("client2", "thief", "--server", SERVER, "--token-file", str(once))
    record_property("message for the stolen token", wait_for_join_status(thief, "join token .* used up.*"))
    site.run_cli("token", "remove", JoinToken.parse(once.read_text()).id)
    record_property("message for the deleted token", wait_for_join_status(thief, "join token .* unknown.*"))
    assert "thief" not in site.kubectl("get", "nodes")


def test_joining_node_with_a_duplicate_name_is_renamed_and_the_existing_node_keeps_running(
    site, record_property
):
    run_pod(site, "default", "db-0", "node1")
    before = site.containers("node1")
    disconnects = site.log("server1", "server").count("node1 disconnected")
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
    record_property(
        "message for the taken name", wait_for_join_status(card, "the name node1 belongs to another board.*")
    )
    site.run_cli("node", "approve", "node1")
    site.ready("node1-abcd1234")
    assert (site.containers("node1"), site.containers("node3")) == (before, [])
    assert before and site.log("server1", "server").count("node1 disconnected") == disconnects


@pytest.mark.parametrize("serials", [("aaaa", "bbbb"), ("0", "0")], ids=["with serial numbers", "without"])
def test_cloned_sd_card_cannot_take_over_original_node_or_its_pods(site, record_property, serials):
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
    started_at = time.monotonic()
    copy = site.boot_agent("node5", *flags, serial=serials[1])
    message = wait_for_join_status(copy, "this SD card was moved or copied.*")
    record_property(f"message for the clone, {time.monotonic() - started_at:.0f} s after its start", message)
    assert site.containers("node5") == []
    site.run_cli(*wait_for_join_status(copy, r"node approve \S+").split(), "--name", "second")
    site.ready("second")
    site.ready("pi")
    eventually(lambda: reported() == status, "the pod's status is the one from the original node")
    assert (site.containers("node3"), site.containers("node5")) == (before, [])
    assert ("DuplicateBoard" in site.kubectl("get", "events", "-A")) == (serials[0] == "0")
    run_pod(site, "default", f"own-{pod}", "second")
    site.kubectl("delete", "pod", pod, f"own-{pod}", "--force")


def test_nodes_join_only_their_own_cluster_despite_impostor_servers_and_packet_loss(site, record_property):
    file = site.token()
    token = JoinToken.parse(file.read_text())
    neighbor = site.boot_server("client2")
    impostor = site.boot_server("node3")
    site.boot("node5")
    capture_file = site.folder("node5") / "overheard"
    with capture_file.open("w") as output:
        args = ("setsid", "--fork", *ATTACKER, "impersonate", token.authority, "https://10.50.0.12:6443")
        subprocess.run(site.lab.command("node5", args), stdout=output, check=True)
    with contextlib.ExitStack() as stack:
        for machine in ("server1", "client2"):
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
        assert all(wait_until_joined(card).server == server for server, card in cards)
        record_property("nodes with a token", "6 of 6 joined their own cluster")
        card = site.enroll("router", "blank", "--server=auto")
        assert "approved" in impostor("node", "approve", "blank", "--wait=50s", "--pin=2222-2222-2222")
        record_property(
            "message for the impostor's approval",
            wait_for_join_status(card, "https://10.50.0.12:6443: approved without the board's PIN"),
        )
        pin = wait_for_join_status(card, "--pin .*")
        eventually(lambda: any(each["needsPin"] for each in site.waiting()), "the join request needs the PIN")
        assert "--pin PIN" in site.edgekube("node", "approve", "blank").stderr
        site.run_cli("node", "approve", "blank", *pin.split())
        assert wait_until_joined(card).server == SERVER
    assert "blank" not in neighbor("get", "nodes")
    captured = capture_file.read_text()
    assert token.secret not in captured and pin.split()[1] not in captured
    site.run_cli("node", "remove", "blank")
    replayed = site.lab.run(
        "node5", ["curl", "-sk", "-d", captured.splitlines()[0], f"{SERVER}/edgekube/v1/join"]
    ).stdout
    record_property("response to the replayed request", replayed)
    assert json.loads(replayed)["type"] == "pending" and "blank" not in site.kubectl("get", "nodes")


def test_node_reconnects_to_its_server_at_a_new_address_and_ignores_another_cluster(site, record_property):
    run_edgekube = site.boot_server("client1")
    token = site.folder("client1") / "server/node-token"
    card = site.boot_agent("node3", "--server", "https://10.50.0.250:6443", "--token-file", str(token))
    eventually(lambda: " Ready" in run_edgekube("get", "nodes"), "the node is Ready", 120)
    agent = site.lab.run("node3", ["pgrep", "-f", "main agent"]).stdout
    started_at = time.monotonic()
    site.lab.run("client1", ["sh", "-c", "ip -4 address flush eth0; ip address add 10.50.0.77/24 dev eth0"])
    eventually(
        lambda: wait_until_joined(card).server == "https://10.50.0.77:6443",
        "the node has found its server",
        180,
    )
    eventually(
        lambda: "10.50.0.77:8883" in site.lab.run("node3", ["ss", "-Htn"]).stdout,
        "the node is connected to the new address",
    )
    eventually(lambda: " Ready" in run_edgekube("get", "nodes"), "the node is Ready again")
    record_property("reconnected after", f"{time.monotonic() - started_at:.0f} s")
    assert site.lab.run("node3", ["pgrep", "-f", "main agent"]).stdout == agent
    assert site.waiting() == []


def test_node_with_expired_certificate_is_refused_until_approved_again(site, record_property):
    run_pod(site, "default", "db-0", "node1")
    site.lab.cut_power("node1")
    card = site.card("node1")
    tls = site.paths.tls
    key = card.key.read_bytes()
    request = pki.request(key, pki.Subject(name=pki.key_fingerprint(key)[:32]))
    authority = pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key")
    long_ago = datetime.now(UTC) - timedelta(days=400)
    write_checked_mirror(
        card.broker_certificate,
        pki.sign_as_requested(
            authority, base64.b64encode(request).decode(), usages=["client auth"], now=long_ago, seconds=600
        ),
    )
    site.kubectl("delete", "csr", "--all")
    site.lab.power("node1", "on")
    record_property(
        "message for the expired certificate", wait_for_join_status(card, "has the key of node node1.*")
    )
    assert not site.api.node_ready("node1")
    eventually(lambda: site.containers("node1"), "the node runs its pod while it waits")
    site.run_cli("node", "approve", "node1")
    site.ready("node1")
    assert card.key.read_bytes() == key


def test_coap_discovery_is_only_answered_on_local_network(site):
    assert 'rt="edgekube.join"' in site.lab.run("client1", [*ATTACKER, "discover", "10.50.0.2"]).stdout
    assert site.lab.run("client2", ["curl", "-sk", f"{SERVER}/healthz"]).stdout == "ok"
    assert site.lab.run("client2", [*ATTACKER, "discover", "10.50.0.2"]).stdout == ""


@pytest.mark.parametrize("addresses", [1, 200], ids=["one address", "200 forged addresses"])
def test_flood_of_join_requests_does_not_block_legitimate_nodes(site, record_property, addresses):
    early = site.enroll("router", "early", "--server=auto")
    file = site.token()
    line = wait_for_join_status(early, "node approve .*")
    before = server_memory(site)
    with subprocess.Popen(
        site.lab.command("client1", [*ATTACKER, "flood", "10.50.0.2", "10000", str(addresses)])
    ) as flood:
        eventually(lambda: len(site.waiting()) > 1, "the flood has begun")
        wait_until_joined(site.enroll("router", "invited", "--server=auto", "--token-file", str(file)))
    listed = len(site.waiting()) - 1
    grown = server_memory(site) - before
    assert (flood.returncode, listed < MAX_WAITING, grown < 30) == (0, True, True)
    started_at = time.monotonic()
    late = site.enroll("router", "late", "--server=auto")
    eventually(
        lambda: "node approve" in join_status.read(late),
        "a node that started after the flood is listed",
        200,
    )
    record_property(
        "effect of the flood",
        (
            f"{listed} listed, {grown:.1f} MiB; a later node was listed after "
            f"{time.monotonic() - started_at:.0f} s"
        ),
    )
    site.run_cli(*line.split())
    wait_until_joined(early)
