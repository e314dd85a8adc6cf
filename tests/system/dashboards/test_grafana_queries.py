"""Runs each query of the Grafana dashboard on a real Prometheus that scrapes the server."""

import asyncio
import json
import re
import subprocess
from contextlib import suppress

import aiohttp
import pytest

from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.resource import Key
from tests.support.dashboards import api_config, background, fleet, isolated, options, served
from tests.support.paths import REPO_ROOT

__all__ = ["api_config", "background", "fleet", "isolated", "options", "served"]

pytestmark = pytest.mark.usefixtures("isolated")
EXAMPLES = REPO_ROOT / "examples"


@pytest.fixture
def prometheus(served, options, tmp_path):
    job = {
        "job_name": "apiserver",
        "scheme": "https",
        "scrape_interval": "1s",
        "authorization": {"credentials": "admin-token"},
        "tls_config": {"ca_file": str(served.paths.tls / "server-ca.crt")},
        "static_configs": [{"targets": [f"127.0.0.1:{options.port}"]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    args = ("--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error")
    with subprocess.Popen(("prometheus", *args), cwd=tmp_path) as process:
        yield "http://127.0.0.1:9090"
        process.kill()


async def wait_for_result(prometheus, query):
    """Repeat a query until its result is not empty, and return that result."""
    async with aiohttp.ClientSession(prometheus) as http:
        for _ in range(300):
            with suppress(aiohttp.ClientError):
                async with http.get(
                    "/api/v1/query", params={"query": re.sub(r"\$(node|zone)", ".*", query)}
                ) as response:
                    if found := (await response.json()).get("data", {}).get("result"):
                        return found
            await asyncio.sleep(0.2)
    pytest.fail(f"the query returned no data: {query}")


async def test_every_grafana_dashboard_query_returns_data(fleet, prometheus):
    await fleet.add("barn", zone="Farm", FlashWorn="93 %")
    await fleet.add("greenhouse", ready="Unknown")
    await fleet.add("boat", ready="Unknown", annotations={"edgekube.io/connection": "intermittent"})
    fleet.measure("barn", temperatureCelsius=50, flashWearPercent=93, flashWrittenBytes=1, wifiSignalDbm=-60)
    await fleet.deploy("web")
    stall = {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}
    status = {"status": {"conditions": [stall]}}
    await fleet.client.patch(DEPLOYMENTS, Key("default", "web"), status, subresource="status")
    dashboard = json.loads((EXAMPLES / "dashboards" / "grafana.json").read_text())
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            found = await wait_for_result(prometheus, target["expr"].removesuffix(" or vector(0)"))
            assert panel["type"] != "stat" or found[0]["value"][1] == "1"
    for variable in dashboard["templating"]["list"][1:]:
        series, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        assert any(label in each["metric"] for each in await wait_for_result(prometheus, series))
