"""Runs wireguard-go on kernels that lack the WireGuard module.

The control protocol is described at https://www.wireguard.com/xplatform/.
"""

import asyncio
import shutil
import socket
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from edgekube.host.network.base import NetworkError
from edgekube.host.network.wireguard.base import DEVICE, PeerCounters, SocketAddress, TunnelPeer
from edgekube.lib.net.hosts import url_host
from edgekube.lib.process.children import Program, ProgramFailed, running
from edgekube.lib.process.helper_users import WIREGUARD_USER, helper_environment

_PROGRAM = "wireguard-go"
_SOCKET = Path(f"/var/run/wireguard/{DEVICE}.sock")
_TUN_DEVICE = Path("/dev/net/tun")
_OTHERS_READ_WRITE = 0o006
_TIMEOUT_SECONDS = 10.0
_POLL_SECONDS = 0.02


class UserspaceWireGuard:
    """Configures the WireGuard device of a running wireguard-go. See `start_wireguard_go`."""

    def set_key(self, private_key: bytes) -> tuple[bytes, int]:
        """Set the WireGuard device's private key, and return its public key and UDP port."""
        from cryptography.hazmat.primitives.asymmetric import x25519  # noqa: PLC0415 - large, and only needed to derive the public key

        _request("set=1", f"private_key={private_key.hex()}")
        public = x25519.X25519PrivateKey.from_private_bytes(private_key).public_key()
        return public.public_bytes_raw(), _wait_for_port()

    def add_peer(self, peer: TunnelPeer, endpoint: SocketAddress) -> None:
        """Add a WireGuard peer whose UDP address is `endpoint`."""
        host = url_host(endpoint[0])
        allowed = (f"allowed_ip={cidr}" for cidr in peer.cidrs)
        _request("set=1", f"public_key={peer.key.hex()}", f"endpoint={host}:{endpoint[1]}", *allowed)

    def remove_peer(self, key: bytes) -> None:
        """Remove the WireGuard peer with the given public key."""
        _request("set=1", f"public_key={key.hex()}", "remove=true")

    def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the bytes received from and sent to each WireGuard peer, by public key."""
        response = _request("get=1")
        columns = (response.get(name, ()) for name in ("public_key", "rx_bytes", "tx_bytes"))
        return {
            bytes.fromhex(key): PeerCounters(int(rx), int(tx)) for key, rx, tx in zip(*columns, strict=True)
        }


def _wait_for_port() -> int:
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(OSError, KeyError):
            return int(_request("get=1")["listen_port"][0])
        time.sleep(_POLL_SECONDS)
    raise NetworkError("wireguard-go did not open a UDP port")


def start_failure_remedy(tun_device: Path) -> str:
    """Return advice for a wireguard-go that did not start, based on the TUN driver's device file."""
    try:
        mode = tun_device.stat().st_mode
    except OSError:
        return f"{tun_device} does not exist. Run: sudo modprobe tun"
    # The kernel creates the file with mode 0600. udev changes that to 0666, but some machines have no udev.
    if mode & _OTHERS_READ_WRITE != _OTHERS_READ_WRITE:
        return f"Its user cannot open {tun_device}. Run: sudo chmod 0666 {tun_device}"
    return f"To see the reason, run: wireguard-go --foreground {DEVICE}"


async def start_wireguard_go(stack: AsyncExitStack) -> UserspaceWireGuard:
    """Run wireguard-go until `stack` is closed. Raise NetworkError if it does not start.

    The process creates the device, and exits if the device is removed. It cannot be restarted alone, because
    the tunnel's key, peers and routes are lost with it.
    """
    if shutil.which(_PROGRAM) is None:
        raise NetworkError(
            "this kernel lacks WireGuard. Run 'modprobe wireguard' or 'apt install wireguard-go'"
        )
    stack.callback(_SOCKET.unlink, missing_ok=True)
    try:
        with socket.socket(socket.AF_UNIX) as control:
            _listen(control)
            program = Program(
                (_PROGRAM, "--foreground", DEVICE),
                user=WIREGUARD_USER,
                capabilities=("net_admin",),  # It always sets the device's MTU when it starts.
                cwd=Path("/"),
                env=helper_environment(WG_UAPI_FD=str(control.fileno())),
                files=(control.fileno(),),
                output=lambda _: None,  # It logs every packet that it cannot send.
            )
            child = await stack.enter_async_context(running(program))
        await child.wait_until_ready(_wait_for_response(), seconds=_TIMEOUT_SECONDS)
    except (OSError, ProgramFailed) as error:
        raise NetworkError(
            f"wireguard-go did not start: {error}. {start_failure_remedy(_TUN_DEVICE)}"
        ) from error
    return UserspaceWireGuard()


async def _wait_for_response() -> None:
    while True:
        with suppress(OSError):
            await asyncio.to_thread(_request, "get=1")
            return
        await asyncio.sleep(_POLL_SECONDS)


def _listen(control: socket.socket) -> None:
    """Bind the control socket, which wireguard-go's user cannot create in the shared directory."""
    _SOCKET.parent.mkdir(exist_ok=True)
    _SOCKET.parent.chmod(0o755)
    _SOCKET.unlink(missing_ok=True)
    control.bind(str(_SOCKET))
    _SOCKET.chmod(0o600)
    # wireguard-go watches the file with inotify, which requires permission to read it.
    WIREGUARD_USER.give(_SOCKET)
    control.listen()


def _request(*lines: str) -> dict[str, list[str]]:
    """Send a request to wireguard-go, and return the list of values for each key in the response."""
    response: dict[str, list[str]] = {}
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as file:
        connection.settimeout(_TIMEOUT_SECONDS)
        connection.connect(str(_SOCKET))
        connection.sendall("\n".join((*lines, "\n")).encode())
        while line := file.readline().strip():
            name, _, value = line.partition("=")
            response.setdefault(name, []).append(value)
    if response.get("errno") != ["0"]:
        raise NetworkError(f"wireguard-go rejected its configuration: errno {response.get('errno')}")
    return response
