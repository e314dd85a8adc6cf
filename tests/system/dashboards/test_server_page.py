"""Tests the dashboard that the server hosts, while nodes, connections and the server fail.

A real Chromium runs on the LAN of a lab cluster.
"""

import json
import re
import shutil
import subprocess
import time
from contextlib import ExitStack

import pytest

from edgekube.config.node_options import SHARED_DISK_FLAGS
from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.waiting import eventually
from tests.system.dashboards.browser import check_accessibility, chromium, confirm, expect, navigate, visit

pytestmark = pytest.mark.timeout(600)
MARKUP = "<img src=x onerror=console.log(1)>"
COUNTER_SCRIPT = "n=0; until rm /tmp/end 2>/dev/null; do n=$((n+1)); echo line $n; sleep 0.2; done"
HEALTHY_HEADLINE = re.compile(r"Everything is all right\.|problems? needs? attention\.")
"""The headlines of a working cluster. Lab nodes use the host's clock and disk, which may cause warnings."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("lab"), name="page", nodes=2) as lab:
        lab.kubectl("create", "clusterrolebinding", "joe", "--clusterrole=view", "--user=joe")
        yield lab


@pytest.fixture
async def browser(cluster, tmp_path):
    # The test of join requests switches this machine off.
    cluster.lab.power("client1", "on")
    # Chromium aborts its requests when an address changes, and IPv6 confirms an address only after a second.
    unconfirmed = ("ip", "-6", "address", "show", "tentative")
    eventually(lambda: not cluster.lab.run("client1", unconfirmed).stdout)
    enter = ("nsenter", f"--net=/proc/{cluster.lab.machine('client1').handle.pid}/ns/net")
    async with chromium(tmp_path, enter=enter) as found:
        yield found


def dashboard_url(cluster, *args):
    result = cluster.edgekube("dashboard", "--phone", *args)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def start_pod(cluster, name, script):
    spec = json.dumps({"spec": {"nodeName": "node1", "terminationGracePeriodSeconds": 0}})
    cluster.kubectl("run", name, "--image", IMAGE, "--overrides", spec, "--command", "--", "sh", "-c", script)
    cluster.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=60s")


def retained(cluster, password, topic):
    """Return a topic's retained message, as a LAN client reads it from the dashboard broker."""
    access = ("-h", cluster.lab.address("server1"), "-p", "6883", "-u", "reader", "-P", password)
    args = (
        "--cafile",
        str(cluster.paths.tls / "dashboard-ca.crt"),
        "-C",
        "1",
        "-W",
        "2",
        "-t",
        f"edgekube/+/{topic}",
    )
    return cluster.lab.run("client1", ("mosquitto_sub", *access, *args)).stdout.strip()


@pytest.fixture(scope="module")
def mqtt(cluster):
    """Return a function that waits until a topic has the expected payload."""
    password = cluster.edgekube("mqtt", "add-user", "reader").stdout.strip()
    return lambda topic, text: eventually(
        lambda: retained(cluster, password, topic) == text, f"{topic} is {text}"
    )


async def test_dashboard_shows_when_a_node_went_offline_and_how_to_fix_it(cluster, browser, mqtt):
    async with visit(browser, dashboard_url(cluster)) as page:
        await expect(page.locator("h1")).to_have_text(HEALTHY_HEADLINE)
        cluster.lab.power("node2", "off")
        cut_at = time.monotonic()
        await expect(page.locator("h1")).to_have_text("Node node2 is offline.")
        mqtt("node/node2/availability", "offline")
        print(f"\npower cut: on the page and over MQTT after {time.monotonic() - cut_at:.1f} s")
        await expect(page.locator(".task").first).to_contain_text(
            re.compile(r"since \d+:\d\d.*Check its network")
        )
        assert re.search(
            r"node2 is offline.*Check its network", cluster.kubectl("get", "problems", "-A", "-o", "wide")
        )
        cluster.lab.power("node2", "on")
        await expect(page.locator("h1")).to_have_text(HEALTHY_HEADLINE)
        mqtt("node/node2/availability", "online")
        await navigate(page, "/history", "interruption")
        await expect(page.locator(".events")).to_contain_text("node2: Power lost")


async def test_dashboard_shows_no_alarm_for_offline_node_annotated_as_intermittently_connected(
    cluster, browser, mqtt
):
    cluster.kubectl("annotate", "node", "node2", "edgekube.io/connection=intermittent")
    async with visit(browser, dashboard_url(cluster)) as page:
        cluster.lab.link("node2", "down")
        try:
            await expect(page.locator(".card:has(.cell.is-autonomous)")).to_contain_text(
                "Offline as expected"
            )
            assert await page.locator(".is-critical").count() == 0
        finally:
            cluster.lab.link("node2", "up")
        await navigate(page, "/history", "interruption")
        await expect(page.locator(".events")).to_contain_text("node2: Connection lost")
        mqtt("node/node2/availability", "online")


async def test_dashboard_marks_data_stale_during_server_outage_and_recovers_without_reload(
    cluster, browser, mqtt
):
    async with visit(browser, dashboard_url(cluster), failing_requests=True) as page:
        await page.evaluate("window.same = true")
        cluster.lab.link("server1", "down")  # Otherwise the host's kernel closes the connections.
        cut_at = time.monotonic()
        try:
            await expect(page.locator("main.old .asof")).to_have_text(re.compile(r"Last updated at \d+:\d\d"))
            print(f"\nserver gone: on the page after {time.monotonic() - cut_at:.1f} s")
            cluster.lab.power("server1", "off")
            cluster.lab.power("server1", "on")
            eventually(
                lambda: (
                    "labeled"
                    in cluster.kubectl("label", "node/node1", "topology.kubernetes.io/zone=Barn", check=False)
                ),
                "the API server responds",
            )
        finally:
            cluster.lab.link("server1", "up")
        await expect(page.locator("main:not(.old) .cards")).to_contain_text("Barn")
        assert await page.evaluate("window.same")
        mqtt("fleet/all/availability", "online")
        await expect(page.locator(".meters:has(dd)")).to_have_count(2)


async def test_dashboard_pod_log_view_resumes_without_missing_lines_after_an_outage(cluster, browser):
    start_pod(cluster, "counter", COUNTER_SCRIPT)
    async with visit(browser, dashboard_url(cluster), failing_requests=True) as page:
        await page.locator("h1").focus()
        for target in (".card[href$=node1]", ".pods a[href*=counter]", ".lines"):  # Use only the keyboard.
            await expect(page.locator(target)).to_be_visible()
            for _ in range(20):
                if not await page.locator(f"{target}:focus").count():
                    await page.keyboard.press("Tab")
            assert await page.locator(f"{target}:focus").count()
            await page.keyboard.press("Enter")
        box = page.locator(".lines")
        lines = page.locator(".lines time + span")
        await expect(lines.nth(40)).to_be_attached()
        await page.keyboard.press("Home")
        await expect(page.locator(".newest")).to_have_text(re.compile(r"1\d new lines"))
        assert await box.evaluate("box => box.scrollTop") == 0
        await page.locator(".newest").click()

        cluster.lab.link("node1", "down")
        try:
            await expect(page.locator(".nothing")).to_contain_text("The log is stored on that node")
            before = await lines.count()
        finally:
            cluster.lab.link("node1", "up")
        await expect(lines.nth(before + 60)).to_be_attached()
        numbers = [int(text.split()[1]) for text in await lines.all_inner_texts()]
        assert numbers == list(range(numbers[0], numbers[-1] + 1))

        cluster.kubectl("exec", "counter", "--", "touch", "/tmp/end")
        await expect(page.locator(".mark + p span")).to_have_text("line 1")
        await page.get_by_role("button", name="Previous run").click()
        await expect(box).to_contain_text(f"line {numbers[-1]}")
        await check_accessibility(page, "pod")
    cluster.kubectl("delete", "pod", "counter")


async def test_dashboard_escapes_html_in_conditions_events_and_logs(cluster, browser):
    start_pod(cluster, "liar", f"echo '{MARKUP}'; sleep 1000")
    involved_object = {
        "kind": "Pod",
        "namespace": "default",
        "uid": cluster.json("get", "pod/liar")["metadata"]["uid"],
    }
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": "lie"},
        "involvedObject": involved_object,
        "message": MARKUP,
    }
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(event))

    def set_condition(status):
        # The overview shows the message only for an urgent problem, which needs a known type.
        conditions = [
            {"type": each, "status": status, "message": MARKUP} for each in (MARKUP, "RebootFailed")
        ]
        patch = {"status": {"conditions": conditions}}
        cluster.kubectl("patch", "node/node1", "--subresource=status", "-p", json.dumps(patch))

    set_condition("True")
    async with visit(browser, dashboard_url(cluster)) as page:
        pod = "/workload/default/pod/liar"
        for path, part in (
            ("/", ".overview"),
            ("/board/node1", ".board"),
            ("/history", ".events"),
            (pod, ".lines"),
            (pod, ".events"),
        ):
            await navigate(page, path, "")
            await expect(page.locator(part)).to_contain_text(MARKUP)
            assert await page.locator("img").count() == 0
    set_condition("False")
    cluster.kubectl("create", "clusterrole", "pods", "--verb=list,watch", "--resource=boards,pods")
    cluster.kubectl("create", "clusterrolebinding", "ann", "--clusterrole=pods", "--user=ann")
    async with visit(browser, dashboard_url(cluster, "--as=ann"), failing_requests=True) as page:
        await navigate(page, pod, "liar")
        await expect(page.locator(".nothing")).to_have_text(
            ["You do not have permission to view logs.", "You do not have permission to view events."]
        )
        await check_accessibility(page, "not-allowed")


async def test_only_authorized_user_can_approve_or_deny_joining_nodes_in_dashboard(
    cluster, browser, tmp_path
):
    lab = cluster.lab
    cluster.kubectl(
        "create", "clusterrole", "requests", "--verb=list,watch", "--resource=certificatesigningrequests"
    )
    cluster.kubectl("create", "clusterrolebinding", "requests", "--clusterrole=requests", "--user=joe")
    with ExitStack() as stack:
        for name in ("workshop", "intruder"):
            agent = (
                str(BIN / "edgekube"),
                "agent",
                f"--server=https://{lab.address('server1')}:6443",
                f"--node-name={name}",
                "--insecure-join",
                f"--data-dir={tmp_path / name}",
                f"--cgroup-root=/{lab.options.name}-client1",
                *SHARED_DISK_FLAGS,
            )
            log = stack.enter_context((lab.log_dir("client1") / f"{name}.log").open("w"))
            stack.enter_context(subprocess.Popen(lab.command("client1", agent), stderr=log))
            stack.callback(lab.power, "client1", "off")
        async with visit(browser, dashboard_url(cluster, "--as=joe")) as page:
            await navigate(page, "/joining", "2 boards are waiting to join.")
            await expect(page.get_by_text("You do not have permission to approve boards.")).to_be_visible()
            assert await page.locator(".joining button").count() == 0
        # The new node's interfaces appear in the browser's network namespace, which makes Chromium drop its
        # connections.
        async with visit(browser, dashboard_url(cluster), failing_requests=True) as page:
            await navigate(page, "/joining", "2 boards are waiting to join.")
            code = await page.locator(".joining li", has_text="workshop").locator(".code").inner_text()
            assert code in (tmp_path / "workshop" / "join-status.json").read_text()
            await page.get_by_role("button", name="Deny intruder").click()
            await confirm(page, "Deny")
            await expect(page.get_by_text("Denied")).to_be_visible()
            await check_accessibility(page, "joining")
            await page.get_by_role("button", name="Approve workshop").click()
            await confirm(page, "Approve")
            await expect(page.get_by_text("Approved and ready")).to_be_visible()
        assert "intruder" not in cluster.kubectl("get", "nodes")


async def test_board_that_is_approved_in_the_dashboard_can_replace_an_offline_node(cluster, browser):
    lab = cluster.lab
    before = cluster.json("get", "node/node2")["metadata"]
    nodes = cluster.kubectl("get", "nodes", "-o", "name")
    lab.power("node2", "off")
    lab.mount_disks(["node2"])
    shutil.rmtree(lab.disk("node2").folder / "agent")
    lab.power("node2", "on")
    async with visit(browser, dashboard_url(cluster)) as page:
        await navigate(page, "/joining", "1 board is waiting to join.")
        await page.get_by_role("button", name="Approve node2").click()
        await page.get_by_label("Replace an offline node").check()
        await expect(page.get_by_label("Node to replace")).to_have_value("")
        await page.get_by_label("Node to replace").select_option("node2")
        await check_accessibility(page, "replace")
        await confirm(page, "Approve")
        await expect(page.get_by_text("Approved as node2 and ready")).to_be_visible()
    after = cluster.json("get", "node/node2")["metadata"]
    assert cluster.kubectl("get", "nodes", "-o", "name") == nodes and after["uid"] == before["uid"]
    assert after["annotations"]["edgekube.io/node-key"] != before["annotations"]["edgekube.io/node-key"]
