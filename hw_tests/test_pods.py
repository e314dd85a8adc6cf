"""Measure how fast pods start on the board, and check their network and device access."""

import contextlib
import http.client
import time

import pytest

from .node import MEMORY_LIMIT, PORT

pytestmark = pytest.mark.needs("pods")

DEVICES = {
    "GPIO": "/dev/gpiochip*",
    "I2C": "/dev/i2c-*",
    "Camera": "/dev/video[0-9]",
    "GPU": "/dev/dri/renderD*",
    "Input": "/dev/input/event*",
}


def test_pod_starts_with_memory_limit_applied(pods, web, note):
    """Pod start until its first response."""
    note(f"{web:.1f} s from kubectl apply to the first response, with the image already pulled")
    assert pods.fetch_from_web("limit") == str(MEMORY_LIMIT), "the pod's memory limit is not applied"


def test_download_throughput_from_a_pod_can_be_measured(pods, web, note):
    """Network throughput from a pod."""
    with contextlib.closing(http.client.HTTPConnection(pods.address, PORT, timeout=60)) as connection:
        connection.request("GET", "/zeros")
        with connection.getresponse() as response:
            assert response.status == 200
            start = time.monotonic()
            size = 0
            while time.monotonic() - start < 3 and (chunk := response.read(1 << 16)):
                size += len(chunk)
    note(f"{size * 8e-6 / (time.monotonic() - start):.0f} Mbit/s")


@pytest.mark.parametrize("kind", DEVICES)
def test_pod_can_open_board_device(board, pods, kind, note):
    """{kind} in a pod.

    The device is opened and closed: no pin is driven, and nothing is sent on a bus.
    """
    if board.attempt(f"ls {DEVICES[kind]}").returncode:
        pytest.skip(f"the board has no {DEVICES[kind]}")
    resource = f"edgekube.io/{kind.lower()}"
    if pods.status()["allocatable"].get(resource, "0") != "0":
        access = f"as {resource}"
        fields = {"resources": {"limits": {resource: "1"}}}
    else:
        access = "privileged"
        fields = {"securityContext": {"privileged": True}}
    script = f"for each in {DEVICES[kind]}; do test -c $each && true <> $each && echo opened $each; done"
    log = pods.run_pod(kind.lower(), script, **fields)
    note(f"{access}: {log}")
    assert "opened /dev/" in log, "the pod cannot open the device"


def test_pod_with_gpio_can_identify_the_board(board, pods, note):
    """Device tree in a pod."""
    model = board.read("/proc/device-tree/model")
    if not model or pods.status()["allocatable"].get("edgekube.io/gpio", "0") == "0":
        pytest.skip("the board has no device tree or no GPIO pins")
    script = (
        "tr -d '\\0' < /proc/device-tree/model; test ! -e /proc/device-tree/serial-number || echo ' and more'"
    )
    log = pods.run_pod("device-tree", script, resources={"limits": {"edgekube.io/gpio": "1"}})
    note(log)
    assert log == model, "the pod must see the board's model, but not its serial number"
