"""Tests that edgekube's own work does not harm the pod of a board with the memory of a Zero 2 W.

This module boots its own board, because it must measure the memory before edgekube starts. The standby node
is a native machine that only has the label of an arm64 node. curl takes the place of Prometheus.

The agent may kill a job to protect the pod. That job must then finish without another request.
"""

import json
import os
import re
import shlex
import tempfile
from collections import Counter
from pathlib import Path

import pytest

from edgekube.lab import demo
from tests.benchmarks import observers, small_board
from tests.benchmarks.volume_copies import RARE_SCHEDULES
from tests.support.boards import emulator as emulation
from tests.support.boards import image
from tests.support.boards.laptop import Laptop
from tests.support.layered_images import busybox_layer, write_image
from tests.support.machines.bundles import BIN, current_package
from tests.support.machines.images import RUNTIME, Image, output_of, run
from tests.support.machines.nspawn import LAPTOP, NAMESPACES, Lan
from tests.support.pods import pod_manifest
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(5400)

NODE = "zero"
APP_POD = "app-0"
PULLED_IMAGE = "pulled:1"
AVAILABLE_MIB = 267
POD_MIB = 90
TIMEOUT_SECONDS = 1200
SCRAPE_INTERVAL_SECONDS = 15
# A file in ramfs, which cannot be swapped, stands in for the GPU and the services of a real system. The
# script then prints each new minimum. The first pause lets the SSH session end and return its memory.
MEMORY_SCRIPT = f"""
measure() {{ {{ read; read; read _ available _; }} </proc/meminfo; }}
mount --mkdir -t ramfs ballast /run/ballast
for round in 1 2 3; do
    sleep 5
    while measure; ((available > {AVAILABLE_MIB << 10})); do
        head -c $(((available - {AVAILABLE_MIB << 10}) / 2 + 256))K /dev/zero >>/run/ballast/file
    done
done
lowest=$((available + 1))
sleep infinity | while true; do
    ((available >= lowest)) || echo "lowest available memory: $((lowest = available)) KiB" >/dev/console
    read -t 0.5
    measure
done
"""
# dd keeps its buffer while it waits for the pipe.
APP_SCRIPT = f"""
/bin/dd if=/dev/urandom bs={POD_MIB}M count=1 iflag=fullblock |
    {{ head -c 1 >/dev/null; echo full; sleep 86400; }}
"""


def wait(condition, what):
    return eventually(condition, what, TIMEOUT_SECONDS, interval=5)


def get(laptop, *arguments):
    return json.loads(laptop.kubectl("get", *arguments, "--output=json"))


def create(laptop, manifest):
    file = laptop.lan.directory / "manifest.json"
    file.write_text(json.dumps(manifest))
    laptop.kubectl("create", f"--filename={file}")


def join_script(laptop, *flags):
    token = shlex.quote(output_of(laptop.edgekube("token", "add")))
    install = ("edgekube", "install", "agent", f"--server=https://{LAPTOP}:6443", "--token-file=token")
    return f"umask 077; printf %s {token} >token; umask 022; {shlex.join((*install, *flags))}"


def memory_minimums(emulator):
    """Return the available memory before edgekube started, and each later minimum, in MiB."""
    return [int(each) / 1024 for each in re.findall(r"available memory: (\d+) KiB", emulator.console())]


def finished_jobs(laptop):
    """Return the time of the volume's standby copy and the ID of its backup, if they exist."""
    (volume,) = get(laptop, "localvolumes")["items"]
    status = volume["status"]
    times = (each.get("time") for node in status.get("nodes", ()) for each in node.get("standbys", ()))
    return {"copy": next(times, None), "backup": status.get("backup", {}).get("id")}


def running_app(laptop):
    """Return the identity of the app's container. Fail if it has stopped or restarted."""
    status = get(laptop, "pod", APP_POD)["status"]
    assert status["phase"] == "Running", status
    (container,) = status["containerStatuses"]
    assert "running" in container["state"] and container["restartCount"] == 0, status
    return container["containerID"]


def is_status_clear(laptop):
    """Return whether the cluster has no problem, except that the isolated LAN lacks a time server."""
    status = json.loads(laptop.edgekube("status", "--output=json").stdout)
    return status["healthy"] and all(each["reason"] == "ClockUnsynchronized" for each in status["problems"])


def resident_mib(board):
    return int(board.run("grep RssAnon /proc/$(pgrep -f ^/bin/dd)/status").split()[1]) / 1024


def stored_megabytes(folder):
    return int(run("du", "--summarize", "--block-size=1000000", folder).split()[0])


@pytest.fixture(scope="module")
def laptop():
    with Lan(f"small-{os.getpid()}") as lan, Laptop(lan) as laptop:
        yield laptop


@pytest.fixture(scope="module")
def emulator(laptop):
    """Start a board whose card is prepared without a role, so that edgekube does not start yet."""
    lan = laptop.lan
    boot = emulation.flash(lan.directory / "bootfs")
    lan.run(
        [BIN / "edgekube", "node", "prepare", boot, "--name", NODE, "--ssh-key", lan.directory / "key.pub"]
    )
    # The real board has four cores. A single emulated one spends half of its time on the agent's timers.
    emulator = emulation.Emulator(lan, memory_mib=512, cores=2)
    with emulator.running(boot, current_package("arm64")):
        yield emulator


@pytest.fixture(scope="module")
def board(laptop, emulator):
    board = emulator.wait_for_first_boot()
    script = f"""
        test ! -e /run/edgekube-node
        printf %s {shlex.quote(MEMORY_SCRIPT)} >/run/memory.sh
        systemd-run --unit=memory bash /run/memory.sh
    """
    board.run(script, root=True)
    wait(lambda: memory_minimums(emulator), "the available memory is reduced")
    board.run(join_script(laptop), root=True)
    laptop.await_ready(NODE, TIMEOUT_SECONDS)
    return board


@pytest.fixture(scope="module")
def standby(laptop):
    machine = laptop.lan.create("standby", Image("trixie", RUNTIME), host=31, repository=False)
    machine.add_loop_devices()
    machine.put(current_package(), "/srv/edgekube.deb")
    demo.place_image(machine.path(image.DEMO_ARCHIVE).parent)
    machine.start()
    machine.run("dpkg --install /srv/edgekube.deb")
    machine.run(join_script(laptop, "--node-label=kubernetes.io/arch=arm64"))
    laptop.await_ready(machine.name, TIMEOUT_SECONDS)
    return machine


@pytest.fixture(scope="module")
def destination(laptop):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        Path(folder).chmod(0o777)
        output_of(laptop.edgekube("backup", "configure", "--yes", folder, *RARE_SCHEDULES))
        yield folder


def push_image(laptop):
    archive = laptop.lan.directory / "image.tar"
    layers = small_board.pulled_layers(busybox_layer(image.unpacked() / "usr/bin/busybox"))
    write_image(archive, PULLED_IMAGE, layers, platform="linux/arm64")
    output_of(laptop.edgekube("image", "push", archive))


def start_app(laptop, standby):
    """Start the app on the board, with a volume that is copied only on request."""
    container = {
        "name": "main",
        "image": demo.IMAGE,
        "command": ["sh", "-c", APP_SCRIPT],
        "resources": {"requests": {"memory": "96Mi"}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    annotations = {"edgekube.io/copies": "2", "edgekube.io/copy-interval": "3h"}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    spec = {
        "selector": {"matchLabels": {"app": "app"}},
        "template": {"metadata": {"labels": {"app": "app"}}, "spec": {"containers": [container]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data", "annotations": annotations}, "spec": claim}],
    }
    laptop.kubectl("cordon", standby.name)
    create(
        laptop, {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "app"}, "spec": spec}
    )
    laptop.kubectl("rollout", "status", "statefulset/app", f"--timeout={TIMEOUT_SECONDS}s")
    laptop.kubectl("uncordon", standby.name)
    wait(lambda: "full" in laptop.edgekube("logs", APP_POD).stdout, "the app has filled its memory")


def request_jobs(laptop):
    """Request a backup, a copy and a pull, without waiting for any of them."""
    requested = laptop.edgekube("backup", "add", "--namespace=default", "--timeout=1s")
    assert "The backup stays requested" in requested.stderr, requested
    # A new interval starts a copy at once.
    laptop.kubectl("annotate", "pvc", "--all", "--overwrite", "edgekube.io/copy-interval=4h")
    container = {"image": PULLED_IMAGE, "command": ["sleep", "0"]}
    create(laptop, pod_manifest("pulled", {"nodeName": NODE, "restartPolicy": "Never"}, container=container))


def print_measurements(emulator, scrapes):
    console = emulator.console()
    minimums = memory_minimums(emulator)
    agent_kills = sum(map(int, re.findall(r"killed (\d+) helper programs", console)))
    print(f"Available memory: {minimums[0]:.1f} MiB before edgekube, and {min(minimums):.1f} MiB at least")
    print(f"Killed helpers: {agent_kills} by the agent, and {console.count('Killed process')} by the kernel")
    print(f"Scrapes: {scrapes[True]} succeeded, and {scrapes[False]} failed")


def test_pod_survives_scraping_a_pull_a_copy_and_a_backup(laptop, emulator, standby, destination, board):
    assert memory_minimums(emulator)[0] <= AVAILABLE_MIB
    push_image(laptop)
    start_app(laptop, standby)
    app = running_app(laptop)
    wait(lambda: all(finished_jobs(laptop).values()), "the empty volume has its first copy and backup")
    laptop.kubectl("exec", APP_POD, "--", *small_board.FILL_VOLUME)
    assert resident_mib(board) >= POD_MIB
    earlier_jobs = finished_jobs(laptop)
    sizes = {each: stored_megabytes(each) for each in (destination, standby.path("/var/lib/edgekube"))}
    curl = (*small_board.scrape_command(laptop, emulation.ADDRESS), "--max-time", 120)
    scrapes = Counter()

    def scrape():
        # The kubelet port accepts only the addresses of pods and nodes.
        result = laptop.lan.attempt(["nsenter", f"--net={NAMESPACES / standby.namespace}", *curl])
        has_succeeded = result.returncode == 0 and f'pod="{APP_POD}"' in result.stdout
        scrapes[has_succeeded] += 1
        return has_succeeded

    def have_jobs_finished():
        assert running_app(laptop) == app
        pulled = get(laptop, "pod", "pulled")["status"]
        assert pulled["phase"] != "Failed", pulled
        are_new = all(new and new != earlier_jobs[job] for job, new in finished_jobs(laptop).items())
        return are_new and pulled["phase"] == "Succeeded"

    try:
        with observers.repeating(scrape, SCRAPE_INTERVAL_SECONDS):
            request_jobs(laptop)
            wait(have_jobs_finished, "the pull, the copy and the backup have finished")
        assert scrapes[True] > scrapes[False]
        wait(scrape, "a scrape succeeds after the jobs")
    finally:
        print_measurements(emulator, scrapes)

    for folder, before in sizes.items():
        assert stored_megabytes(folder) - before >= small_board.BACKUP_MB, folder
    try:
        wait(lambda: is_status_clear(laptop), "the status is clear")
    finally:
        print(laptop.edgekube("status").stdout)
    assert running_app(laptop) == app
    assert resident_mib(board) >= POD_MIB
    assert "evicting pod" not in emulator.console()
    board.run("systemctl is-active memory")
    assert board.run("systemctl show -p NRestarts edgekube-agent") == "NRestarts=0"
