"""Tests the advice for a wireguard-go that did not start."""

import pytest

from edgekube.host.network.wireguard.userspace import start_failure_remedy


@pytest.mark.parametrize(
    ("mode", "command"),
    [
        (None, "sudo modprobe tun"),
        (0o600, "sudo chmod 0666"),
        (0o664, "sudo chmod 0666"),
        (0o666, "wireguard-go --foreground"),
    ],
)
def test_remedy_depends_on_the_tun_device_file(tmp_path, mode, command):
    device = tmp_path / "tun"
    if mode is not None:
        device.touch()
        device.chmod(mode)
    assert command in start_failure_remedy(device)
