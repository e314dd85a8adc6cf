"""Tests ten home lab applications whose manifests were written for k3s.

The manifests are placed in the server's manifests folder, and the images are stand-ins.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.install.local import sandbox
from edgekube.install.local.up import up
from edgekube.lib.formats import yaml
from tests.support.e2e.harness import running_cluster
from tests.support.e2e.manifests import IDLE_COMMAND, claimed_volume, plugin, sleeper, volume_user
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.apps.homelab.stand_ins import LOG_COLLECTOR_SCRIPT, write_image, write_stand_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

APP_MANIFESTS = REPO_ROOT / "tests/support/data/homelab_apps"
APPS = sorted(path.stem for path in APP_MANIFESTS.glob("*.yaml"))
WEBSOCKET_CLIENT_SCRIPT = """
import aiohttp, asyncio, os
async def main():
    async with aiohttp.ClientSession(headers={"Host": "home-assistant.home.arpa"}) as session:
        async with session.ws_connect("http://10.50.0.2/api/websocket") as socket:
            print(await socket.receive_str(), flush=True)
            stop = asyncio.ensure_future(asyncio.to_thread(input))
            while not stop.done():
                await socket.receive_str()
            print(await socket.receive_str(), flush=True)
            os._exit(0)  # The stand-in does not implement the closing handshake.
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("home")
    images = folder / "data/agent/images"
    manifests = folder / "data/server/manifests"
    shutil.copytree(APP_MANIFESTS, manifests)
    for file in manifests.iterdir():
        (workload,) = (each for each in yaml.load_all(file.read_bytes()) if each["apiVersion"] == "apps/v1")
        write_stand_in(images, workload["spec"]["template"]["spec"]["containers"][0])
    shutil.copy(Path(__file__).with_name("collector.yaml"), manifests)
    write_image(images, "cr.fluentbit.io/fluent/fluent-bit:3.2", LOG_COLLECTOR_SCRIPT)
    write_image(images, "mainframe:1", "true", architecture="s390x")
    with running_cluster(
        folder, name="home", has_own_disk=True, settings={"allowed-unsafe-sysctls": "net.ipv4.ip_forward"}
    ) as cluster:
        yield cluster


def fetch_app_id(cluster, app):
    """Fetch the ID in an application's volume through its Ingress."""
    command = (
        "curl",
        "-sfkLm5",
        "--noproxy",
        "*",
        "--connect-to",
        "::10.50.0.2:",
        f"http://{app}.home.arpa/id",
    )
    return eventually(
        lambda: re.fullmatch(r"[-0-9a-f]{36}\n", cluster.inside(*command).stdout), f"{app} responds", 200
    )[0]


def cut_power(cluster):
    cluster.cut_power()
    up(cluster.options, print)


@pytest.mark.parametrize("app", APPS)
def test_self_hosted_app_responds_through_ingress_and_fluent_bit_collects_its_log(cluster, app):
    fetch_app_id(cluster, app)
    collected = ("-n", "kube-system", "logs", "ds/fluent-bit", "--tail=40")
    line = rf"/{app}-\S+_default_{app}-[0-9a-f]{{64}}.log:\S+ stdout F started {app}"
    eventually(lambda: re.search(line, cluster.kubectl(*collected, check=False)), "its log is collected")


def test_status_reports_no_problem(cluster):
    cluster.open_udp_port("unifi", 3478)
    cluster.open_udp_port("wg-easy", 51820)
    cluster.assert_no_false_alarm()


def test_ingress_websocket_stays_open_while_other_applications_change(cluster):
    machine = sandbox.find(cluster.options.run_dir, cluster.options.name)
    fetch_app_id(cluster, "home-assistant")
    command = sandbox.enter(machine, (sys.executable, "-c", WEBSOCKET_CLIENT_SCRIPT))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as browser:
        assert browser.stdout.readline() == "tick\n"
        workers = set(cluster.inside("pgrep", "-x", "haproxy").stdout.split())
        cluster.kubectl("delete", "pod", "-l", "app in (grafana, unifi)", "--grace-period=1")
        assert fetch_app_id(cluster, "grafana") != fetch_app_id(cluster, "unifi")
        assert set(cluster.inside("pgrep", "-x", "haproxy").stdout.split()) <= workers
        cluster.kubectl("create", "ingress", "graphs", "--rule=graphs.home.arpa/*=grafana:3000")
        fetch_app_id(cluster, "graphs")
        assert browser.communicate("\n")[0] == "tick\n"


def test_event_reports_image_built_for_another_architecture(cluster):
    cluster.kubectl("run", "mainframe", "--image=mainframe:1", "--restart=Never")
    eventually(
        lambda: "is built for s390x" in cluster.kubectl("events", "--for=pod/mainframe"),
        "an event reports the wrong architecture",
    )


@pytest.mark.parametrize("websockets", ["true", "false"])
def test_exec_in_stopped_container_reports_that_it_is_not_running(cluster, monkeypatch, websockets):
    monkeypatch.setenv("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets)
    cluster.kubectl("apply", "-f", "-", stdin=sleeper("crash", command="exit 1"))
    cluster.kubectl(
        "wait", "--for=jsonpath={..waiting.reason}=CrashLoopBackOff", "pod/crash", "--timeout=55s"
    )
    args = ("exec", "-i", "crash", "--", "cat")
    eventually(
        lambda: "not running" in cluster.kubectl(*args, stdin="x" * 300_000, check=False),
        "kubectl reports the stopped container",
    )
    eventually(
        lambda: "not running" in cluster.edgekube(*args).stderr, "edgekube reports the stopped container"
    )


def test_applications_keep_their_data_and_devices_and_volumes_after_power_cut(cluster):
    cluster.inside("sh", "-c", "mkdir /var/log/nas; echo film > /var/log/nas/a; sync /var/log/nas/a")
    parts = (
        (
            "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: nas}, spec: {attachRequired: "
            "false}}\n"
        ),
        plugin("csi", "nas"),
        plugin("devices", "example.com/stick").replace("name: plugin", "name: sticks"),
        claimed_volume(
            "nas", "csi: {driver: nas, volumeHandle: films, volumeAttributes: {folder: /var/log/nas}}"
        ),
        volume_user("player", "persistentVolumeClaim: {claimName: nas}"),
        sleeper("zigbee", command=IDLE_COMMAND[2], extra="    resources: {limits: {example.com/stick: 1}}\n"),
    )
    cluster.kubectl("apply", "-f", "-", stdin="---\n" + "---".join(parts))

    def state():
        for pod, file, content in (("player", "/data/a", "film"), ("zigbee", "/dev/stick", "\0" * 4)):
            args = ("exec", pod, "--", "head", "-c4", file)
            eventually(lambda: cluster.kubectl(*args, check=False) == content, f"{pod} has {file}", 200)  # noqa: B023
        return {app: fetch_app_id(cluster, app) for app in APPS}

    before = state()
    assert len(set(before.values())) == 10
    cut_power(cluster)
    assert state() == before

    # Plugins keep running when the agent is killed, and the restarted agent unmounts the earlier volumes.
    os.kill(cluster.pid_of("edgekube.cli.main agent"), signal.SIGKILL)
    cluster.kubectl("delete", "pod", "player", "zigbee", timeout=200)
    assert "NodeUnstageVolume" in cluster.kubectl("logs", "plugin")
    cluster.kubectl("apply", "-f", "-", stdin="---".join(parts[-2:]))
    assert state() == before
