"""Reads the disk images of a lab's nodes, which are mounted only inside those machines."""

from pathlib import Path

from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from edgekube.config.paths import DISK_IMAGE_MOUNTS


def inside(lab, node, path):
    """Return the path under which the host finds what a node has at `path`."""
    return Path(f"/proc/{lab.machine(node).handle.pid}/root{path}")


def copied_files(lab, placement):
    """Return the contents of the files in a standby's copy by name, or {} if it cannot be read right now."""
    node = placement["node"]
    copy = CopyStore(inside(lab, node, f"{placement['path']}.edgekube")).newest()
    try:
        files = inside(lab, node, DISK_IMAGE_MOUNTS).glob(f"*/snapshots/{copy.id}/*") if copy else ()
        return {each.name: each.read_bytes() for each in files}
    except OSError:
        return {}


def read_set_aside(lab, node, image, *, name):
    """Mount an image with the documented options, and return the text of one of its files."""
    script = f"mount -o loop,ro,subvol=data {image} /mnt && cat /mnt/{name}"
    result = lab.run(node, ["unshare", "--mount", "sh", "-c", script])
    assert result.returncode == 0, result.stderr
    return result.stdout
