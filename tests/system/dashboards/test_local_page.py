"""The page of `edgekube dashboard` in Chromium, before an API server whose Nodes say what the test wants."""

import asyncio
import random
import re
import subprocess

import pytest
from msgspec.structs import replace

from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.lib.aio import drop
from tests.support.dashboards import api_config, background, fleet, isolated, options, served, until
from tests.support.e2e.harness import BIN
from tests.system.dashboards.browser import chromium, expect, go, inspect, visit

__all__ = ["api_config", "background", "fleet", "isolated", "options", "served"]

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("isolated")]
TOWNS = ("Aurich", "Bergen", "Celle", "Emden", "Flensburg", "Husum", "Kiel", "Leer", "Stade", "Wismar")
ROLES = ("till-1", "till-2", "oven", "screen", "camera")
COUNT = """() => {
  window.seen = { frames: 0, drawn: [], times: [], cells: new Set(), places: 0, page: 0 };
  (function frame() { seen.frames++; requestAnimationFrame(frame); })();
  new PerformanceObserver((list) => seen.times.push(...list.getEntries().map((each) => each.duration))).observe({ type: "measure" });
  preact.options.vnode = ({ type, props }) => {
    if (type?.name === "Page") seen.drawn.push(seen.frames);
    if (props?.["data-says"]?.includes(":")) seen.cells.add(props["data-says"].split(":")[0]);
  };
}"""


@pytest.fixture
async def link(served):
    words = ("dashboard", "--no-browser", "--title=Lindholm", "--kubeconfig", served.paths.kubeconfig)
    process = await asyncio.create_subprocess_exec(BIN / "edgekube", *words, stdout=subprocess.PIPE)
    yield (await process.stdout.readline()).decode().split()[-1]
    process.send_signal(2)
    await process.communicate()
    assert process.returncode == 130


@pytest.fixture
async def browser(tmp_path):
    async with chromium(tmp_path) as found:
        yield found


async def run_on(fleet, node, name, *, waiting=""):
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


def pass_a_day(fleet, name):
    board = fleet.boards.get(Key("", name))
    for step in range(288):
        usage = replace(
            board.usage, temperature_celsius=50 + step % 3 + max(0, step - 255), network_kbps=step % 40 * 90
        )
        fleet.boards.set(replace(board, usage=None if 100 < step < 120 else usage))
        fleet.dashboards.history.sample()


async def test_every_page_of_a_home_says_its_answer_and_is_accessible(fleet, served, link, browser):
    async with visit(browser, link, failing_requests=True) as page:
        await go(page, "/", "No boards yet.")
        await inspect(page, "empty")
        await fleet.client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
        await fleet.add(
            "boat",
            place="Harbour",
            model="raspberry-pi-zero-2-w",
            annotations={"edgekube.io/link": "metered", "edgekube.io/data-budget": "50M"},
        )
        fleet.measure("boat", temperatureCelsius=31, wifiSignalDbm=-66, received=12_300_000)
        await go(page, "/board/boat", "boat")
        await expect(page.locator("main")).to_contain_text("12.3 of 50 MB")
        await go(page, "/", "Everything")
        for name, place, workload in (
            ("attic", "House", "jellyfin"),
            ("kitchen", "House", "pihole"),
            ("barn", "Farm", "weather"),
            ("greenhouse", "Garden", "irrigation"),
        ):
            await fleet.add(name, place=place)
            await run_on(fleet, name, workload)
            fleet.measure(
                name, temperatureCelsius=40 + len(name), flashWearPercent=6 * len(name), underVoltageCount=0
            )
        await expect(page.locator(".verdict")).to_contain_text(
            re.compile(r"Everything is all right.*All 5 boards work.*All 4 workloads run.*Plan to replace")
        )
        await inspect(page, "all-well")
        pass_a_day(fleet, "attic")

        await fleet.report("greenhouse", ready="Unknown", ago=4800, UnderVoltage="")
        await fleet.report("boat", ready="Unknown", ago=30000)
        await fleet.report("attic", ago=5000, HighTemperature="The chip is at 83 °C.")
        await fleet.report("barn", ago=260000, FlashWorn="93 % of the card's life is used.")
        fleet.measure("barn", temperatureCelsius=44, flashWearPercent=93)
        fleet.measure(
            "attic", temperatureCelsius=83, flashWearPercent=41, underVoltageCount=0, wifiSignalDbm=-58
        )
        await run_on(fleet, "barn", "frigate", waiting="CrashLoopBackOff")
        for name, path, heading in (
            ("home", "/", "frigate keeps restarting, greenhouse is down."),
            ("board", "/board/attic", "attic"),
            ("silent", "/board/greenhouse", "greenhouse"),
            ("place", "/place/House", "House"),
            ("workloads", "/workloads", "frigate and irrigation are not running."),
            ("history", "/history", "4 interruptions"),
            ("not-found", "/board/cellar", "cellar was not found."),
        ):
            await go(page, path, heading)
            assert heading.rstrip(".") in await page.title()
            await inspect(page, name)

        await go(page, "/", "greenhouse")
        await drop(served.task)
        await expect(page.locator("main.old .asof")).to_be_visible()
        await inspect(page, "server-gone")
        await page.context.clear_cookies()
        await expect(page.locator("h1")).to_have_text("Sign in with a link.")
        await inspect(page, "signed-out")


async def test_a_hidden_page_has_no_watches_and_misses_nothing(fleet, api_server, link, browser):
    hide = """value => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }"""
    for number in range(40):
        await fleet.add(f"pi{number}")
    async with visit(browser, link) as page:
        await until(lambda: api_server.metrics.watchers)
        await page.evaluate(hide, True)
        await until(lambda: not api_server.metrics.watchers)
        await fleet.report("pi7", ready="Unknown")
        await page.evaluate(hide, False)
        await expect(page.locator("main:not(.old) h1")).to_have_text("pi7 is down.")
        await inspect(page, "forty")
        await fleet.add("sim", annotations={"edgekube.io/data-budget": "50M"})
        fleet.measure("sim", received=60_000_000)
        await page.get_by_role("button", name="Data").click()
        await expect(page.locator(".is-warning[data-says='sim: 120 %']")).to_be_visible()
        await inspect(page, "data")


async def test_a_thousand_boards_are_drawn_once_a_frame_and_only_where_they_changed(fleet, link, browser):
    places = [f"{town}-{number}" for town in TOWNS for number in range(1, 21)]
    dice = random.Random(7)
    for place in places:
        for role in ROLES:
            name = f"{place.lower()}-{role}"
            await fleet.add(
                name,
                place=place,
                ready="Unknown" if place == "Husum-1" or name == "wismar-2-oven" else "True",
            )
            fleet.measure(name, temperatureCelsius=dice.randint(38, 80), disk=dice.randint(20, 70))
    async with visit(browser, link) as page:
        await expect(page.locator("[data-says].cell")).to_have_count(1000)
        await page.evaluate(COUNT)
        changed = [f"kiel-{number}" for number in range(2, 12)]
        for turn in range(205):
            trouble = {} if turn // 10 % 2 else {"FlashWorn": "93 %"}
            await asyncio.gather(fleet.report(f"{changed[turn % 10]}-oven", **trouble), asyncio.sleep(0.05))
        await expect(page.get_by_text("5 memory cards are worn")).to_be_visible()
        seen = await page.evaluate(
            "({ ...seen, cells: [...seen.cells], heap: performance.memory.usedJSHeapSize })"
        )
        times = sorted(seen["times"])
        print(
            f"\n205 changes: {len(seen['drawn'])} drawings in {seen['frames']} frames, median {times[len(times) // 2]:.1f} ms, "
            f"longest {times[-1]:.1f} ms; {len(seen['cells'])} of 1000 boards drawn again; heap {seen['heap'] / 1e6:.0f} MB"
        )
        assert len(set(seen["drawn"])) == len(seen["drawn"]) > 10
        neighbours = {f"{place}-{role}" for place in changed for role in ROLES}
        # The place that has the tray's one stop for the Tab key may change, too.
        assert neighbours <= set(seen["cells"]) and len(seen["cells"]) <= len(neighbours) + 2 * len(ROLES)
        await inspect(page, "thousand")
        await page.get_by_role("button", name="Temperature").click()
        await expect(page.locator(".heat-2[data-says]").first).to_be_visible()
        await page.locator(".tray [tabindex='0']").press("ArrowRight")
        await expect(page.locator("#readout")).to_contain_text("-oven: ")
        await page.keyboard.type("/leer-7-scr\n")
        await expect(page.locator("h1")).to_have_text("leer-7-screen")
