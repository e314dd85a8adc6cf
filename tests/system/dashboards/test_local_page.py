"""Tests the page of `edgekube dashboard` in a real Chromium.

The API server is real, and the tests set the status of its Nodes directly.
"""

import asyncio
import random
import re
import signal
import subprocess
import time

import pytest
from msgspec.structs import replace

from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import (
    NAMESPACES,
    NODES,
    PERSISTENT_VOLUME_CLAIMS,
    PODS,
    SERVICE_ACCOUNTS,
    SERVICES,
)
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.api.kinds.policy_v1 import POD_DISRUPTION_BUDGETS
from edgekube.api.kinds.rbac_v1 import CLUSTER_ROLE_BINDINGS, ROLE_BINDINGS
from edgekube.api.resource import Key
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import format_time
from edgekube.server.app.dashboards.page import DashboardPage
from tests.support.dashboards import (
    api_config,
    background,
    fleet,
    grant_view,
    isolated,
    options,
    served,
    until,
)
from tests.support.e2e.harness import BIN
from tests.support.rollout_states import COMPLETE_STATUSES
from tests.support.volume_states import add_volume
from tests.system.dashboards.browser import check_accessibility, chromium, confirm, expect, navigate, visit

__all__ = ["api_config", "background", "fleet", "isolated", "options", "served"]

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("isolated")]
TOWNS = ("Aurich", "Bergen", "Celle", "Emden", "Flensburg", "Husum", "Kiel", "Leer", "Stade", "Wismar")
ROLES = ("till-1", "till-2", "oven", "screen", "camera")
COUNT_RENDERS_SCRIPT = """async () => {
  const { options } = await import("./vendor/preact.js");
  window.seen = { frames: 0, drawn: [], times: [], cells: new Set(), zones: 0, page: 0 };
  (function frame() { seen.frames++; requestAnimationFrame(frame); })();
  new PerformanceObserver((list) => seen.times.push(...list.getEntries().map((each) => each.duration))).observe({ type: "measure" });
  options.vnode = ({ type, props }) => {
    if (type?.name === "Page") seen.drawn.push(seen.frames);
    if (props?.["data-says"]?.includes(":")) seen.cells.add(props["data-says"].split(":")[0]);
  };
}"""  # noqa: E501


@pytest.fixture
async def open_dashboard(api_server, served, options, background):
    """Return a function that runs `edgekube dashboard` and returns the link that it prints."""
    server_page = DashboardPage(api_server, options, secret=served.secret, address=lambda: "127.0.0.1")
    api_server.routes.add(*server_page.routes())
    background(server_page.run())
    local_servers = []

    async def start(*args):
        # If a script runs the tests in the background, their child processes inherit an ignored SIGINT.
        command = (
            "env",
            "--default-signal=INT",
            BIN / "edgekube",
            "dashboard",
            "--no-browser",
            *args,
            "--kubeconfig",
            served.paths.kubeconfig,
        )
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        if "--phone" in args:
            return (await process.communicate())[0].decode().strip()
        local_servers.append(process)
        return (await process.stdout.readline()).decode().split()[-1]

    yield start
    for process in local_servers:
        process.send_signal(signal.SIGINT)
        await process.communicate()
        assert process.returncode == 130


@pytest.fixture
async def dashboard_url(open_dashboard):
    return await open_dashboard("--title=Lindholm")


@pytest.fixture
async def browser(tmp_path):
    async with chromium(tmp_path) as found:
        yield found


async def add_workload(fleet, node, name, *, waiting=""):
    await fleet.deploy(name, image=f"{name}:2.7")
    owner = {
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": f"{name}-5d",
        "uid": "1",
        "controller": True,
    }
    meta = {"name": f"{name}-5d-x7k2p", "labels": {"pod-template-hash": "5d"}, "ownerReferences": [owner]}
    spec = {"nodeName": node, "containers": [{"name": "c", "image": "x"}]}
    await fleet.client.post(PODS, Key("default", ""), "", {"metadata": meta, "spec": spec})
    failing = {
        "containerStatuses": [{"name": "c", "restartCount": 14, "state": {"waiting": {"reason": waiting}}}]
    }
    status = failing if waiting else {"conditions": [{"type": "Ready", "status": "True"}]}
    await fleet.client.patch(PODS, Key("default", meta["name"]), {"status": status}, subresource="status")
    counts = {"replicas": 1, "readyReplicas": int(not waiting)}
    await fleet.client.patch(DEPLOYMENTS, Key("default", name), {"status": counts}, subresource="status")


def record_day_of_metrics(fleet, name):
    """Record one day of metrics history for a node, with a gap in the middle."""
    board = fleet.boards.get(Key("", name))
    for step in range(288):
        usage = replace(
            board.usage, temperature_celsius=50 + step % 3 + max(0, step - 255), network_kbps=step % 40 * 90
        )
        fleet.boards.set(replace(board, usage=None if 100 < step < 120 else usage))
        fleet.dashboards.history.sample()


async def test_dashboard_pages_have_correct_headings_and_pass_accessibility_checks(
    fleet, served, dashboard_url, browser
):
    async with visit(browser, dashboard_url, failing_requests=True) as page:
        await navigate(page, "/", "No boards yet.")
        await check_accessibility(page, "empty")
        await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
        await fleet.add(
            "boat",
            zone="Harbor",
            model="raspberry-pi-zero-2-w",
            annotations={"edgekube.io/connection": "intermittent", "edgekube.io/data-budget": "50M"},
        )
        fleet.measure("boat", temperatureCelsius=31, wifiSignalDbm=-66, received=12_300_000)
        await navigate(page, "/board/boat", "boat")
        await expect(page.locator("main")).to_contain_text("12.3 of 50 MB")
        details = page.get_by_label("About the board")
        await expect(details).to_contain_text("Security updatesUnknown")
        report = f'{{"count": 0, "listsTime": {int(time.time())}, "rebootRequired": true}}'
        patch = {"metadata": {"annotations": {"edgekube.io/os-updates": report}}}
        await fleet.client.patch(NODES, Key("", "boat"), patch)
        await expect(details).to_contain_text(re.compile(r"Security updates0Package lists.+RebootRequired"))
        await navigate(page, "/", "Everything")
        for name, zone, workload in (
            ("attic", "House", "jellyfin"),
            ("kitchen", "House", "pihole"),
            ("barn", "Farm", "weather"),
            ("greenhouse", "Garden", "irrigation"),
        ):
            await fleet.add(name, zone=zone)
            await add_workload(fleet, name, workload)
            fleet.measure(
                name, temperatureCelsius=40 + len(name), flashWearPercent=6 * len(name), underVoltageCount=0
            )
        await expect(page.locator(".verdict")).to_contain_text(
            re.compile(r"Everything is all right.*All 5 boards respond.*All 4 workloads run.*Plan to replace")
        )
        await check_accessibility(page, "all-well")
        record_day_of_metrics(fleet, "attic")

        await fleet.report("greenhouse", ready="Unknown", ago=4800, UnderVoltage="")
        await fleet.report("boat", ready="Unknown", ago=30000)
        await fleet.report("attic", ago=5000, HighTemperature="The chip is at 83 °C.")
        await fleet.report("barn", ago=260000, FlashWorn="93 % of the card's life is used.")
        fleet.measure("barn", temperatureCelsius=44, flashWearPercent=93)
        fleet.measure(
            "attic", temperatureCelsius=83, flashWearPercent=41, underVoltageCount=0, wifiSignalDbm=-58
        )
        await add_workload(fleet, "barn", "frigate", waiting="CrashLoopBackOff")
        for name, path, heading in (
            ("home", "/", "Node greenhouse is offline. Deployment default/frigate keeps restarting."),
            ("board", "/board/attic", "attic"),
            ("silent", "/board/greenhouse", "greenhouse"),
            ("zone", "/zone/House", "House"),
            ("workloads", "/workloads", "frigate and irrigation are not running."),
            ("history", "/history", "4 interruptions"),
            ("not-found", "/board/cellar", "cellar was not found."),
        ):
            await navigate(page, path, heading)
            assert heading.rstrip(".") in await page.title()
            await check_accessibility(page, name)

        await navigate(page, "/", "greenhouse")
        await cancel_and_wait(served.task)
        await expect(page.locator("main.old .asof")).to_be_visible()
        await check_accessibility(page, "server-gone")
        await page.context.clear_cookies()
        await expect(page.locator("h1")).to_have_text("Sign in with a link.")
        await check_accessibility(page, "signed-out")


async def test_hidden_dashboard_tab_closes_its_watches_and_catches_up_when_shown(
    fleet, api_server, dashboard_url, browser
):
    hide = """value => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }"""
    for number in range(40):
        await fleet.add(f"pi{number}")
    async with visit(browser, dashboard_url) as page:
        await until(lambda: api_server.metrics.watchers)
        await page.evaluate(hide, True)
        await until(lambda: not api_server.metrics.watchers)
        await fleet.report("pi7", ready="Unknown")
        await page.evaluate(hide, False)
        await expect(page.locator("main:not(.old) h1")).to_have_text("Node pi7 is offline.")
        await check_accessibility(page, "forty")
        await fleet.add("sim", annotations={"edgekube.io/data-budget": "50M"})
        fleet.measure("sim", received=60_000_000)
        await page.get_by_role("button", name="Data").click()
        await expect(page.locator(".is-warning[data-says='sim: 120 %']")).to_be_visible()
        await check_accessibility(page, "data")


async def test_dashboard_with_1000_nodes_redraws_only_changed_zones_at_most_once_per_frame(
    fleet, dashboard_url, browser
):
    zones = [f"{town}-{number}" for town in TOWNS for number in range(1, 21)]
    rng = random.Random(7)
    for zone in zones:
        for role in ROLES:
            name = f"{zone.lower()}-{role}"
            await fleet.add(
                name,
                zone=zone,
                ready="Unknown" if zone == "Husum-1" or name == "wismar-2-oven" else "True",
            )
            fleet.measure(name, temperatureCelsius=rng.randint(38, 80), disk=rng.randint(20, 70))
    async with visit(browser, dashboard_url) as page:
        await expect(page.locator("[data-says].cell")).to_have_count(1000)
        await page.evaluate(COUNT_RENDERS_SCRIPT)
        changed = [f"kiel-{number}" for number in range(2, 12)]
        for step in range(205):
            conditions = {} if step // 10 % 2 else {"FlashWorn": "93 %"}
            await asyncio.gather(
                fleet.report(f"{changed[step % 10]}-oven", **conditions), asyncio.sleep(0.05)
            )
        await expect(page.get_by_text("Each of 5 nodes has a worn SD card")).to_be_visible()
        seen = await page.evaluate(
            "({ ...seen, cells: [...seen.cells], heap: performance.memory.usedJSHeapSize })"
        )
        times = sorted(seen["times"])
        print(
            f"\n205 changes: {len(seen['drawn'])} drawings in {seen['frames']} frames, "
            f"median {times[len(times) // 2]:.1f} ms, "
            f"longest {times[-1]:.1f} ms; {len(seen['cells'])} of 1000 boards drawn again; "
            f"heap {seen['heap'] / 1e6:.0f} MB"
        )
        assert len(set(seen["drawn"])) == len(seen["drawn"]) > 10
        neighbors = {f"{zone}-{role}" for zone in changed for role in ROLES}
        # The zone that holds the grid's only Tab stop may also be rendered again.
        assert neighbors <= set(seen["cells"]) and len(seen["cells"]) <= len(neighbors) + 2 * len(ROLES)
        await check_accessibility(page, "thousand")
        await page.get_by_role("button", name="Temperature").click()
        await expect(page.locator(".heat-2[data-says]").first).to_be_visible()
        await page.locator(".tray [tabindex='0']").press("ArrowRight")
        await expect(page.locator("#readout")).to_contain_text("-oven: ")
        await page.keyboard.type("/leer-7-scr\n")
        await expect(page.locator("h1")).to_have_text("leer-7-screen")


@pytest.mark.attack("user", "reads other namespaces through the dashboard")
@pytest.mark.parametrize("on_server", [False, True])
async def test_user_with_one_namespace_sees_its_workloads_and_nothing_else(
    on_server, fleet, open_dashboard, browser
):
    await fleet.client.post(NAMESPACES, Key("", ""), "", {"metadata": {"name": "secret-plans"}})
    await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    await grant_view(fleet.client, "joe", namespace="default")
    await fleet.deploy("hidden", namespace="secret-plans")
    for name in ("barn", "vault"):
        await fleet.add(name, zone="Farm")
    await add_workload(fleet, "barn", "weather")
    await add_workload(fleet, "barn", "frigate", waiting="CrashLoopBackOff")
    url = await open_dashboard("--token=joe-token", *(["--phone"] if on_server else []))
    # `visit` also fails if the server refuses any request of the page.
    async with visit(browser, url) as page:
        await expect(page.locator("h1")).to_have_text("Deployment default/frigate keeps restarting.")
        await expect(page.locator(".workloads > li", has_text="weather")).to_contain_text("Running")
        await check_accessibility(page, "namespace")
        await page.locator(".workloads a", has_text="weather").click()
        await expect(page.locator(".plain")).to_contain_text("weather-5d-x7k2p")
        await expect(page.get_by_text("No recent events.")).to_be_visible()
        assert await page.locator("a[href*='/board/']").count() == 0
        await fleet.deploy("added")
        for path in ("/", "/board/vault", "/history", "/joining", "/workloads"):
            await navigate(page, path, "frigate")
            await expect(page.locator(".workloads")).to_contain_text("added")
            assert not re.search("hidden|secret-plans|vault|Farm", await page.locator("body").inner_text())
        await page.reload()
        await expect(page.locator("h1")).to_have_text("Deployment default/frigate keeps restarting.")


async def create(fleet, resource, name, spec, *, status=None, annotations=None):
    body = {"metadata": {"name": name, "annotations": annotations}, "spec": spec}
    await fleet.client.post(resource, Key("default", ""), "", body)
    if status:
        await fleet.client.patch(resource, Key("default", name), {"status": status}, subresource="status")


async def add_ingress(fleet, name, *, host, path="/", service="shop", tls=(), address=None):
    backend = {"service": {"name": service, "port": {"number": 80}}}
    paths = [{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]
    spec = {"rules": [{"host": host, "http": {"paths": paths}}], "tls": [{"hosts": tls}] if tls else []}
    status = {"loadBalancer": {"ingress": [address or {"ip": "192.168.1.10"}]}}
    await create(fleet, INGRESSES, name, spec, status=status)


@pytest.fixture
async def _shop(fleet):
    """Create the node barn, with an app that has a node port, an Ingress and a volume."""
    await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    await fleet.add("barn", zone="Farm")
    addresses = [{"type": "InternalIP", "address": "192.168.1.21"}]
    await fleet.client.patch(
        NODES, Key("", "barn"), {"status": {"addresses": addresses}}, subresource="status"
    )
    for name, port, node_port in (("shop", 80, 30080), ("mosquitto", 1883, 31883)):
        await add_workload(fleet, "barn", name)
        ports = [{"port": port, "nodePort": node_port}]
        await create(fleet, SERVICES, name, {"type": "NodePort", "selector": {"app": name}, "ports": ports})
    await add_ingress(fleet, "shop", host="shop.example.com", tls=["shop.example.com"])
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "orders"}}]
    patch = {"spec": {"template": {"spec": {"volumes": volumes}}}}
    await fleet.client.patch(DEPLOYMENTS, Key("default", "shop"), patch)
    size = {"storage": "2Gi"}
    for name, node in (("orders", "barn"), ("photos", "attic")):
        await create(
            fleet,
            PERSISTENT_VOLUME_CLAIMS,
            name,
            {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": size},
                "storageClassName": "local-path",
            },
            status={"phase": "Bound", "capacity": size},
            annotations={"volume.kubernetes.io/selected-node": node},
        )


@pytest.mark.attack("user", "places a harmful link in the dashboard")
@pytest.mark.usefixtures("_shop")
async def test_dashboard_shows_where_apps_are_and_builds_only_safe_links(fleet, open_dashboard, browser):
    await fleet.deploy("shop", namespace="kube-system", replicas=0)
    async with visit(browser, await open_dashboard()) as page:
        await expect(page.locator(".home")).to_have_text("edgekubeCluster farm")
        await expect(page.locator(".apps .addresses a")).to_have_text(["https://shop.example.com/"])
        await check_accessibility(page, "apps")
        await navigate(page, "/workloads", "Every workload is running.")
        await expect(page.locator("main")).not_to_contain_text("kube-system")
        await page.get_by_label("Show 1 system workload").check()
        await expect(page.locator("main")).to_contain_text("kube-system")
        for text, namespace in (("shop (Deployment in kube-system)", "kube-system"), ("sho", "default")):
            await page.get_by_label("Search").fill(text)
            await page.keyboard.press("Enter")
            await expect(page).to_have_url(re.compile(f"#/workload/{namespace}/deployment/shop$"))
        await expect(page.locator(".facts")).to_contain_text(
            re.compile(r"https://shop.example.com/.*http://192.168.1.21:30080/.*shop.default:80.*2Gi on barn")
        )
        await navigate(page, "/volumes", "2 volumes.")
        await expect(page.locator(".rows")).to_contain_text("created on attic, which was removed")
        await check_accessibility(page, "volumes")
        await navigate(page, "/services", "Ingress")
        await expect(page.locator(".addresses code")).to_have_text("192.168.1.21:31883")
        await check_accessibility(page, "services")

        await add_ingress(fleet, "a", host="a.example.com", path='/@evil.example.com/"><img src=x>?b#c')
        await add_ingress(fleet, "b", host="*.example.org", service="gone")
        await add_ingress(fleet, "c", host="", path="/api(/|$)(.*)", address={"ip": "fd00::1"})
        await expect(page.get_by_text("The Service gone does not exist.")).to_be_visible()
        expected = [
            "https://shop.example.com/",
            "http://192.168.1.21:30080/",
            "http://a.example.com/@evil.example.com/%22%3E%3Cimg%20src=x%3E%3Fb%23c",
            "http://[fd00::1]/api",
        ]
        links = page.locator(".addresses a")
        await expect(links).to_have_count(len(expected))
        found = await links.evaluate_all("all => all.map((a) => [a.href, a.textContent, a.rel])")
        assert sorted(found) == sorted([each, each, "noopener noreferrer"] for each in expected)
        # The API server rejects most of these values, but a node can report any address.
        refused = await page.evaluate(
            """async () => {
              const { addressOf } = await import("./addresses.js");
              const hosts = ["a@evil.example.com", "a/b", "javascript:alert(1)", "a b", "::::", ""];
              return [
                ...hosts.map((host) => addressOf({ scheme: "http", host })),
                addressOf({ scheme: "javascript", host: "a" }).href,
                addressOf({ scheme: "http", host: location.hostname, port: location.port }),
              ];
            }"""
        )
        assert not any(refused)


@pytest.mark.usefixtures("_shop")
async def test_dashboard_runs_each_action_only_after_confirmation(fleet, dashboard_url, browser):
    shop = Key("default", "shop")
    async with visit(browser, dashboard_url, failing_requests=True) as page:
        await navigate(page, "/workload/default/deployment/shop", "shop")
        await page.get_by_role("button", name="Restart").click()
        await confirm(page, "Cancel")
        await page.get_by_role("button", name="Scale").click()
        await page.get_by_label("Number of pods").fill("3")
        await check_accessibility(page, "scale")
        await confirm(page, "Scale")
        spec = (await fleet.client.get(DEPLOYMENTS, shop)).spec
        assert spec.replicas == 3 and not spec.template.metadata.annotations
        await page.get_by_role("button", name="Restart").click()
        await confirm(page, "Restart")
        assert (await fleet.client.get(DEPLOYMENTS, shop)).spec.template.metadata.annotations
        await check_accessibility(page, "workload")

        await navigate(page, "/board/barn", "barn")
        for action in ("Cordon", "Uncordon", "Reboot"):
            await page.get_by_role("button", name=action, exact=True).click()
            await confirm(page, action)
            node = await fleet.client.get(NODES, Key("", "barn"))
            assert bool(node.spec.unschedulable) == (action == "Cordon")
        assert node.metadata.annotations["edgekube.io/reboot"] == "first"

        spec = {"nodeName": "barn", "containers": [{"name": "c", "image": "x"}]}
        await create(fleet, PODS, "static", spec, annotations={"kubernetes.io/config.mirror": "1"})
        running = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        await create(fleet, PODS, "standalone", spec, status=running)
        status = {"observedGeneration": 1, "desiredHealthy": 1, "disruptionsAllowed": 0}
        await create(fleet, POD_DISRUPTION_BUDGETS, "all", {"minAvailable": 1, "selector": {}}, status=status)
        await page.get_by_role("button", name="Drain").click()
        await expect(page.locator(".evictions b")).to_have_text(
            ["mosquitto-5d-x7k2p", "shop-5d-x7k2p", "standalone"]
        )
        await page.get_by_label("Also evict").check()
        await check_accessibility(page, "drain")
        await page.get_by_role("dialog").get_by_role("button", name="Drain").click()
        await expect(page.locator(".evictions li", has_text="standalone")).to_contain_text(
            "disruption budget"
        )
        await fleet.client.delete(POD_DISRUPTION_BUDGETS, Key("default", "all"))
        await expect(page.locator(".evictions p")).to_have_text(["Stopping"] * 3)
        for pod in (await fleet.client.list(PODS)).items:
            assert bool(pod.metadata.deletion_timestamp) == (pod.metadata.name != "static")
            # There is no agent that would finish the deletion.
            await fleet.client.delete(PODS, Key("default", pod.metadata.name), grace=0)
        await expect(page.locator(".notice")).to_contain_text("barn was drained.")
        assert (await fleet.client.get(NODES, Key("", "barn"))).spec.unschedulable


@pytest.mark.attack("user", "acts through the dashboard without permission")
@pytest.mark.usefixtures("_shop")
async def test_dashboard_offers_only_the_actions_that_the_user_may_run(fleet, open_dashboard, browser):
    def binding(role):
        reference = {"kind": "ClusterRole", "name": f"system:aggregate-to-{role}"}
        return {
            "metadata": {"name": role},
            "roleRef": reference,
            "subjects": [{"kind": "User", "name": "joe"}],
        }

    await fleet.client.post(CLUSTER_ROLE_BINDINGS, Key("", ""), "", binding("view"))
    await fleet.client.list(CLUSTER_ROLE_BINDINGS)
    url = await open_dashboard("--phone", "--token=joe-token")
    async with visit(browser, url, failing_requests=True) as page:
        for path, heading, refused in (
            ("/board/barn", "barn", "cordon, drain, or reboot this node"),
            ("/workload/default/deployment/shop", "shop", "restart or scale this workload"),
        ):
            await navigate(page, path, heading)
            await expect(page.locator(".actions")).to_have_text(f"You do not have permission to {refused}.")
        await fleet.client.post(ROLE_BINDINGS, Key("default", ""), "", binding("edit"))
        await fleet.client.list(ROLE_BINDINGS)
        await page.reload()
        await page.get_by_role("button", name="Restart").click()
        await fleet.client.delete(ROLE_BINDINGS, Key("default", "edit"))
        await fleet.client.list(ROLE_BINDINGS)
        await page.get_by_role("dialog").get_by_role("button", name="Restart").click()
        await expect(page.get_by_role("alert")).to_contain_text('User "joe" cannot patch')
        await check_accessibility(page, "refused")
    assert not (
        await fleet.client.get(DEPLOYMENTS, Key("default", "shop"))
    ).spec.template.metadata.annotations


@pytest.mark.usefixtures("_shop")
async def test_dashboard_shows_a_staged_rollout_by_wave_and_node_and_controls_it(
    fleet, dashboard_url, browser
):
    async def spec():
        return (await fleet.client.get(STAGED_ROLLOUTS, Key("default", "deployment-shop"))).spec

    waves = [
        {"name": "canary", "phase": "Complete", "total": 2, "updated": 2},
        {"name": "rest", "phase": "Updating", "total": 40, "updated": 3, "failed": 1, "offline": 8},
    ]
    crash = "The new version restarted 3 times. <b>Container shop exited with code 1.</b>"
    nodes = [
        {"name": "barn", "wave": "canary", "state": "Updated"},
        {
            "name": "boat",
            "wave": "rest",
            "state": "Waiting",
            "reason": "DownloadDeferred",
            "message": "Later.",
        },
        {"name": "till", "wave": "rest", "state": "Failed", "reason": "RolledBack", "message": crash},
    ]
    await fleet.roll_out(
        "shop", phase="Progressing", message="Wave rest is updating.", waves=waves, nodes=nodes
    )
    async with visit(browser, dashboard_url, failing_requests=True) as page:
        await navigate(page, "/workload/default/deployment/shop", "shop")
        rollout = page.locator(".rollout")
        await expect(rollout.locator(".waves li").last).to_contain_text("3 updated, 1 failed, 8 offline")
        await expect(rollout.locator(".nodes b")).to_have_text(["till", "boat"])
        await expect(rollout.locator(".nodes li").first).to_contain_text(crash)
        await check_accessibility(page, "rollout")
        await rollout.get_by_role("button", name="Show the other nodes (1 updated)").click()
        await expect(rollout.locator(".nodes b")).to_have_text(["till", "boat", "barn"])

        for button, is_paused in (("Pause", True), ("Resume", False), ("Abort", False)):
            await rollout.get_by_role("button", name=button).click()
            await confirm(page, button)
            assert (await spec()).paused == is_paused
        assert (await spec()).aborted_revision == "5d"
        await fleet.roll_out("shop", phase="RolledBack", message="The rollout was aborted.")
        await expect(rollout.locator(".actions button")).to_have_text(["Retry"])
        await rollout.get_by_role("button", name="Retry").click()
        await confirm(page, "Retry")
        assert ((await spec()).attempt, (await spec()).aborted_revision) == (1, "")


@pytest.mark.usefixtures("_shop")
async def test_dashboard_shows_a_rollout_as_complete_only_if_nothing_remains_to_be_done(
    fleet, dashboard_url, browser
):
    await fleet.roll_out("shop", phase="Progressing")
    async with visit(browser, dashboard_url, failing_requests=True) as page:
        await navigate(page, "/workload/default/deployment/shop", "shop")
        for name, (status, phase, text) in COMPLETE_STATUSES.items():
            await fleet.roll_out("shop", **status, policy=name)
            await expect(page.locator(".rollout")).to_contain_text(f"with the policy {name}")
            label = phase.replace("Progressing", "In progress")
            await expect(page.locator(".rollout > .status b")).to_have_text(f"{label}.")
            await expect(page.locator(".rollout > .status")).to_contain_text(text)


async def test_dashboard_shows_the_protection_and_the_problems_of_volumes(fleet, open_dashboard, browser):
    for name in ("barn", "shed"):
        await fleet.add(name)
    earlier = {"time": format_time(time.time() - 3 * 86400)}
    await add_volume(fleet.client, "orders", copy=earlier | {"isCurrent": True}, backup=earlier)
    await add_volume(fleet.client, "cache")
    async with visit(browser, await open_dashboard()) as page:
        await expect(page.locator("h1")).to_have_text("Everything is all right.")
        await add_volume(fleet.client, "photos", state="Missing", message="<b>No data.</b>", backup=earlier)
        await add_volume(fleet.client, "sensors", copy=earlier)
        await expect(page.locator("h1")).to_have_text(
            "Volume default/photos is missing its data. Volume default/sensors has a stale standby copy."
        )
        await navigate(page, "/volumes", "4 volumes.")
        await expect(page.locator(".rows > li")).to_contain_text(
            [
                "No standby copy. No backup.",
                "Current copy on shed. Backed up 3 days ago.",
                "barn reports: <b>No data.</b>",
                "Volume default/sensors has a stale standby copy.",
            ]
        )
        await expect(page.locator(".rows code")).to_have_text("edgekube backup restore photos -n default")
        await check_accessibility(page, "volume-problems")
