"""
Write a screenshot of the web dashboard to standard output, for `tools/update-images`.

The cluster is a real lab in network namespaces of this machine. Its workloads all run the demo image under
other names.
"""

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.e2e.harness import BIN, IMAGE, LabCluster, running_lab
from tests.system.dashboards.browser import chromium, expect

ZONES = {"node1": "Office", "node2": "Greenhouse", "node3": "Workshop", "node4": "Shop"}
REPLICAS = {"web": 3, "sensors": 4, "camera": 2, "metrics": 1}
VIEWPORT = {"width": 1040, "height": 512}
SCALE = 1.75
"""Device pixels per CSS pixel. This keeps the picture sharp on high-resolution screens and below 150 kB."""


def deploy(cluster: LabCluster) -> None:
    for node, zone in ZONES.items():
        cluster.kubectl("label", "node", node, f"topology.kubernetes.io/zone={zone}")
    for name, replicas in REPLICAS.items():
        cluster.kubectl("create", "deployment", name, f"--image={IMAGE}", f"--replicas={replicas}")
    cluster.kubectl(
        "wait", "--for=condition=Available", "deployments", "--all", "--timeout=120s", timeout=130
    )


async def take_screenshot(cluster: LabCluster, folder: Path) -> bytes:
    command = (BIN / "edgekube", "dashboard", "--no-browser", "--title=lab")
    server = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, env=cluster.env)
    try:
        url = (await server.stdout.readline()).decode().split()[-1]
        async with chromium(folder) as browser:
            page = await browser.new_page(viewport=VIEWPORT, device_scale_factor=SCALE)
            await page.goto(url)
            await expect(page.locator(".meters dt", has_text="CPU")).to_have_count(
                len(ZONES), timeout=200_000
            )
            await page.evaluate("document.fonts.ready")
            return await page.screenshot()
    finally:
        server.terminate()
        await server.wait()


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        running_lab(Path(folder, "lab"), name="pictures", nodes=len(ZONES)) as cluster,
    ):
        deploy(cluster)
        sys.stdout.buffer.write(asyncio.run(take_screenshot(cluster, Path(folder))))


if __name__ == "__main__":
    main()
