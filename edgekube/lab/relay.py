"""Forward Ethernet frames between two interfaces with a fixed delay.

Usage: `relay.py PORT PORT MILLISECONDS`. The program prints `ready` when it starts forwarding.

Simulated clusters use this program on kernels without netem. It is run by file path and imports only the
standard library, so that it starts in milliseconds. With PACKET_VNET_HDR, each frame keeps its pending
segmentation and checksum offloads, so large frames pass unchanged (see packet(7)).
"""

import errno
import select
import socket
import sys
import time
from collections import deque

ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_VNET_HDR = 15
PACKET_IGNORE_OUTGOING = 23
MAX_FRAME_BYTES = 1 << 17
MAX_QUEUED_FRAMES = 20_000
"""The maximum number of queued frames per direction. Further frames are dropped."""
BURST = 64


class DelayLine:
    """A queue that delays the Ethernet frames in one direction of a simulated connection.

    Times are in seconds.
    """

    def __init__(self, delay: float, capacity: int = MAX_QUEUED_FRAMES) -> None:
        self._delay = delay
        self._capacity = capacity
        self._frames: deque[tuple[float, bytes]] = deque()

    def put(self, frame: bytes, now: float) -> None:
        """Queue a frame, or drop it if the queue is full."""
        if len(self._frames) < self._capacity:
            self._frames.append((now + self._delay, frame))

    def due(self, now: float) -> list[bytes]:
        """Remove and return the frames whose delay has elapsed."""
        out = []
        while self._frames and self._frames[0][0] <= now:
            out.append(self._frames.popleft()[1])
        return out

    def next(self) -> float | None:
        """Return the time at which the next frame must be forwarded, or None if the queue is empty."""
        return self._frames[0][0] if self._frames else None


def open_port(name: str) -> socket.socket:
    """Open a raw socket that receives all frames that arrive on an interface."""
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    port.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    port.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
    port.bind((name, ETH_P_ALL))
    return port


def receive(port: socket.socket, line: DelayLine) -> None:
    """Move the Ethernet frames that are waiting on a raw socket into the delay queue `line`."""
    for _ in range(BURST):
        try:
            frame = port.recv(MAX_FRAME_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            # The link is down, but it can come up again.
            if error.errno == errno.ENETDOWN:
                return
            raise
        line.put(frame, time.monotonic())


def send(port: socket.socket, frames: list[bytes]) -> None:
    """Send Ethernet frames on a raw socket, and drop any that its interface cannot accept now.

    Raises:
        OSError: The interface no longer exists.
    """
    for frame in frames:
        try:
            port.send(frame)
        except OSError as error:
            if error.errno in (errno.ENXIO, errno.ENODEV):
                raise
            continue


def forward_frames(left: socket.socket, right: socket.socket, delay: float) -> None:
    """Forward frames in both directions until an interface disappears.

    Args:
        left: The raw socket of one interface.
        right: The raw socket of the other interface.
        delay: The delay in seconds.
    """
    directions = ((left, right, DelayLine(delay)), (right, left, DelayLine(delay)))
    while True:
        times = [at for _, _, line in directions if (at := line.next()) is not None]
        timeout = max(0.0, min(times) - time.monotonic()) if times else None
        ready, _, _ = select.select([left, right], [], [], timeout)
        for source, target, line in directions:
            if source in ready:
                receive(source, line)
            send(target, line.due(time.monotonic()))


def main() -> None:
    """Forward Ethernet frames between two network interfaces with a delay.

    The command-line arguments are the names of the two interfaces and the delay in milliseconds.
    """
    left, right, milliseconds = sys.argv[1:]
    ports = open_port(left), open_port(right)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    try:
        forward_frames(*ports, float(milliseconds) / 1000)
    except OSError as error:
        sys.exit(f"{left}: {error}")


if __name__ == "__main__":
    main()
