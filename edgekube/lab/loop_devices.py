"""Release the loop devices that a simulated machine has attached to files on its disk.

Loop devices belong to no namespace, so they can outlive their machine and keep its disk in use (see loop(4)).
"""

import contextlib
import fcntl
import struct
import time
from pathlib import Path

LOOP_CLR_FD = 0x4C01
LOOP_GET_STATUS64 = 0x4C05
LOOP_INFO64_BYTES = 232


def release_loop_devices(disk_device: int, *, seconds: float) -> None:
    """Detach all loop devices whose files are on a disk, and wait up to `seconds` until they are free.

    The kernel detaches a device that is still in use as soon as its last mount is gone.
    """
    deadline = time.monotonic() + seconds
    devices = [Path("/dev", each.parent.name) for each in Path("/sys/block").glob("loop*/loop")]
    while (
        devices := [each for each in devices if _detach(each, disk_device)]
    ) and time.monotonic() < deadline:
        time.sleep(0.02)


def _detach(device: Path, disk_device: int) -> bool:
    """Request the release of a loop device if its file is on the disk, and return whether it is."""
    # While the device is open, it cannot pass to another program between the check and the request.
    with contextlib.suppress(OSError), device.open("rb", buffering=0) as file:
        status = fcntl.ioctl(file, LOOP_GET_STATUS64, bytes(LOOP_INFO64_BYTES))
        if struct.unpack_from("Q", status)[0] == disk_device:
            fcntl.ioctl(file, LOOP_CLR_FD)
            return True
    return False
