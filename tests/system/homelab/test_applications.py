"""Ten home-lab applications, with manifests as they are written for k3s, dropped into the server's folder (`make system-test SUITE=homelab`)."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.lib.formats import yaml
from edgekube.machine import sandbox
from edgekube.machine.up import up
from tests.support.e2e.harness import running_cluster
from tests.support.e2e.manifests import STAY, claimed_volume, plugin, sleeper, volume_user
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.homelab.stand_ins import COLLECT, write_image, write_stand_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

APP_MANIFESTS = REPO_ROOT / "tests/support/data/homelab_apps"
APPS = sorted(path.stem for path in APP_MANIFESTS.glob("*.yaml"))
BROWSER = """
import aiohttp, asyncio, os
async def main():
    async with aiohttp.ClientSession(headers={"Host": "home-assistant.home.arpa"}) as session:
        async with session.ws_connect("http://10.50.0.2/api/websocket") as socket:
            print(await socket.receive_str(), flush=True)
            told = asyncio.ensure_future(asyncio.to_thread(input))
            while not told.done():
                await socket.receive_str()
            print(await socket.receive_str(), flush=True)
            os._exit(0)  # The stand-in knows no closing handshake.
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("home")
    images = folder / "data/agent/images"
    manifests = folder / "data/server/manifests"
    shutil.copytree(APP_MANIFESTS, manifests)
    for file in manifests.iterdir():
        (workload,) = (each for each in yaml.load_all(file.read_bytes()) if each["apiVersion"] == "apps/v1")
        write_stand_in(images, workload["spec"]["template"]["spec"]["containers"][0])
    shutil.copy(Path(__file__).with_name("collector.yaml"), manifests)
    write_image(images, "cr.fluentbit.io/fluent/fluent-bit:3.2", COLLECT)
    write_image(images, "mainframe:1", "true", architecture="s390x")
    with running_cluster(
        folder, name="home", agent_flags=("--allowed-unsafe-sysctls=net.ipv4.ip_forward",)
    ) as cluster:
        yield cluster


def visit(home, app):
    """Return the id in an application's data, as its Ingress gives it."""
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
        lambda: re.fullmatch(r"[-0-9a-f]{36}\n", home.inside(*command).stdout), f"{app} answers", 200
    )[0]


def cut_power(home):
    sandbox.cut_power(home.options.run_dir, home.options.name)
    up(home.options, print)


@pytest.mark.parametrize("app", APPS)
def test_it_answers_through_its_ingress_and_a_collector_sees_its_log(home, app):
    visit(home, app)
    collected = ("-n", "kube-system", "logs", "ds/fluent-bit", "--tail=40")
    line = rf"/{app}-\S+_default_{app}-[0-9a-f]{{64}}.log:\S+ stdout F started {app}"
    eventually(lambda: re.search(line, home.kubectl(*collected, check=False)), "its log is collected")


def test_a_websocket_outlives_changes_of_other_applications(home):
    machine = sandbox.find(home.options.run_dir, home.options.name)
    visit(home, "home-assistant")
    command = sandbox.enter(machine, (sys.executable, "-c", BROWSER))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as browser:
        assert browser.stdout.readline() == "tick\n"
        workers = set(home.inside("pgrep", "-x", "haproxy").stdout.split())
        home.kubectl("delete", "pod", "-l", "app in (grafana, unifi)", "--grace-period=1")
        assert visit(home, "grafana") != visit(home, "unifi")
        assert set(home.inside("pgrep", "-x", "haproxy").stdout.split()) <= workers
        home.kubectl("create", "ingress", "graphs", "--rule=graphs.home.arpa/*=grafana:3000")
        visit(home, "graphs")
        assert browser.communicate("\n")[0] == "tick\n"


def test_an_image_for_another_processor_is_named_as_that(home):
    home.kubectl("run", "mainframe", "--image=mainframe:1", "--restart=Never")
    eventually(
        lambda: "is built for s390x" in home.kubectl("events", "--for=pod/mainframe"), "an event says it"
    )


@pytest.mark.parametrize("websockets", ["true", "false"])
def test_exec_in_a_stopped_container_says_so(home, monkeypatch, websockets):
    monkeypatch.setenv("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websockets)
    home.kubectl("apply", "-f", "-", stdin=sleeper("crash", command="exit 1"))
    home.kubectl("wait", "--for=jsonpath={..waiting.reason}=CrashLoopBackOff", "pod/crash", "--timeout=55s")
    words = ("exec", "-i", "crash", "--", "cat")
    eventually(
        lambda: "not running" in home.kubectl(*words, stdin="x" * 300_000, check=False), "kubectl says it"
    )
    eventually(lambda: "not running" in home.edgekube(*words).stderr, "edgekube says it")
    assert list(home.log_files)
    assert not any("Traceback" in file.read_text() for file in home.log_files)


def test_all_keep_their_data_devices_and_volumes_over_a_power_cut(home):
    home.inside("sh", "-c", "mkdir /var/log/nas; echo film > /var/log/nas/a")
    parts = (
        "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: nas}, spec: {attachRequired: false}}\n",
        plugin("csi", "nas"),
        plugin("devices", "example.com/stick").replace("name: plugin", "name: sticks"),
        claimed_volume(
            "nas", "csi: {driver: nas, volumeHandle: films, volumeAttributes: {folder: /var/log/nas}}"
        ),
        volume_user("player", "persistentVolumeClaim: {claimName: nas}"),
        sleeper("zigbee", command=STAY[2], extra="    resources: {limits: {example.com/stick: 1}}\n"),
    )
    home.kubectl("apply", "-f", "-", stdin="---\n" + "---".join(parts))

    def state():
        for pod, file, content in (("player", "/data/a", "film"), ("zigbee", "/dev/stick", "\0" * 4)):
            words = ("exec", pod, "--", "head", "-c4", file)
            eventually(lambda: home.kubectl(*words, check=False) == content, f"{pod} has {file}", 200)  # noqa: B023
        return {app: visit(home, app) for app in APPS}

    before = state()
    assert len(set(before.values())) == 10
    cut_power(home)
    assert state() == before

    # Plug-ins outlive the agent, and the next one undoes its mounts.
    os.kill(home.pid_of("edgekube.cli.main agent"), signal.SIGKILL)
    home.kubectl("delete", "pod", "player", "zigbee", timeout=200)
    assert "NodeUnstageVolume" in home.kubectl("logs", "plugin")
    home.kubectl("apply", "-f", "-", stdin="---".join(parts[-2:]))
    assert state() == before
