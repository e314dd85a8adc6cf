"""A primary and a standby on the loopback interface, with real TLS but without agents.

As a program, this module runs the standby in its own process, whose power a test can cut.
"""

import asyncio
import contextlib
import hashlib
import os
import stat
import subprocess
import sys
import uuid
from pathlib import Path

from msgspec.structs import replace

from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.local_volumes.disk_images.btrfs import BtrfsImages
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
from edgekube.agent.kubelet.local_volumes.standby.receiver import Receiver
from edgekube.agent.kubelet.local_volumes.standby.sender import Sender
from edgekube.agent.kubelet.local_volumes.standby.store import CopyStore
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.edge.local_volumes import LocalVolume, LocalVolumeSpec, VolumePlacement, VolumeTransition
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.cgroups import ROOT, Cgroups
from edgekube.lib import pki
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.clock import utcnow
from tests.support.ports import free_port
from tests.support.waiting import until


class Handle:
    """Implements VolumeHandle, and records the reports."""

    def __init__(self, folder, name="data", *, primary="primary"):
        placements = (
            VolumePlacement(node=primary, path="", role="Primary"),
            VolumePlacement(node="standby", path="", role="Standby"),
        )
        self.volume = LocalVolume(
            metadata=meta_v1.ObjectMeta(name=name), spec=LocalVolumeSpec(placements=placements)
        )
        self.directory = folder / name
        self.private_dir = folder / f"{name}.edgekube"
        self.private_dir.mkdir(parents=True, exist_ok=True)
        self.image = self.private_dir / "image"
        self.space = SpaceGuard(self.private_dir, primary, eviction_bytes=lambda _size: 0)
        self.has_snapshots = False
        self.origin = None
        self.is_converting = False
        self.pods = {}
        self.standbys = ()
        self.is_complete = None
        self.message = ""
        self._events = []

    def protect(self, images):
        images.create(self.image)
        images.attach(self.image, self.directory)
        self.has_snapshots = True

    def must_keep_copy_on(self, _node):
        return False

    def siblings(self):
        return []

    def update(self, **fields):
        self.volume = replace(self.volume, spec=replace(self.volume.spec, **fields))
        for event in self._events:
            event.set()

    @contextlib.contextmanager
    def changes(self):
        self._events.append(asyncio.Event())
        yield self._events[-1]

    def request_check(self):
        pass

    def running_pods(self):
        return self.pods

    async def verify(self):
        self.directory.stat()

    def confirm_copy(self, node, data_at):
        self.last_confirmation = (node, data_at)

    def report_standbys(self, standbys):
        self.standbys = standbys

    def report_copy(self, *, is_complete, message=""):
        self.is_complete = is_complete
        self.message = message


class Pair:
    """The nodes `primary` and `standby` of one volume, and a third node named `other`.

    Without `images`, the volume is a plain directory at the end of a move.
    """

    def __init__(self, folder, standby_folder, *, port=0, images=None):
        self.images = images
        self.snapshotter = Snapshotter(images, Freezer(ROOT))
        self.folder = folder
        self.port = port or free_port()
        self.nodes = {name: self._node(name) for name in ("primary", "standby", "other")}
        self.primary = Handle(folder / "primary")
        self.standby = Handle(standby_folder)
        self.data = self.primary.directory
        self.data.mkdir(exist_ok=True)
        if images is None:
            move = VolumeTransition(action="Move", from_node="primary", to_node="standby")
            self.primary.update(handover="move", transition=move)
        elif not self.primary.image.exists():
            self.primary.protect(images)
        self.store = CopyStore(self.standby.private_dir)
        self.receiver = Receiver(self.peers("standby"), images)
        self.sender = self.new_sender()

    def _node(self, name):
        file = self.folder / f"{name}.pem"
        if not file.exists():
            issued = pki.issue(pki.new_authority("ca", utcnow()), pki.Subject(name=name), utcnow())
            file.write_bytes(issued.certificate + issued.key)
        annotations = {KEY_ANNOTATION: pki.key_fingerprint(file.read_bytes())}
        return core_v1.Node(
            metadata=meta_v1.ObjectMeta(name=name, annotations=annotations),
            status=core_v1.NodeStatus(
                addresses=(core_v1.NodeAddress(type="InternalIP", address="127.0.0.1"),)
            ),
        )

    def peers(self, name):
        file = self.folder / f"{name}.pem"
        return Peers(certificate=file, key=file, find_node=self.nodes.get, port=self.port)

    def new_sender(self, name="primary", *, handle=None, to="standby"):
        return Sender(handle or self.primary, to, peers=self.peers(name), snapshotter=self.snapshotter)

    @property
    def newest(self):
        """The directory with the files of the newest copy."""
        copy = self.store.newest()
        image = self.store.newest_image()
        return self.images.mount(image) / "snapshots" / copy.id if image else self.store.path_of(copy)

    async def is_listening(self):
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", self.port)
        except OSError:
            return False
        writer.close()
        return True

    @contextlib.asynccontextmanager
    async def receiving(self, handle=None):
        handle = handle or self.standby
        handle.is_complete = None
        async with running(self.receiver.run(handle)):
            await until(lambda: handle.is_complete is not None)
            await until(self.is_listening)
            yield self

    @contextlib.contextmanager
    def pod(self, program):
        """Run a Python program in the volume and in a pod's cgroup, and wait for its first line of output."""
        cgroup = f"/pod{uuid.uuid4()}"
        folder = Cgroups().folder("freezer", cgroup)
        folder.mkdir()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen([sys.executable, "-uc", program], cwd=self.data, **pipes)
        try:
            (folder / "cgroup.procs").write_text(str(process.pid))
            self.primary.pods = {"uid": cgroup}
            assert process.stdout.readline()
            yield process
        finally:
            self.primary.pods = {}
            process.kill()
            process.communicate()
            folder.rmdir()


@contextlib.asynccontextmanager
async def running(work):
    """Run an endless coroutine in the background, and raise its exception if it fails."""
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        await cancel_and_wait(task)
        if not task.cancelled():
            task.result()


def describe(folder):
    """Return the contents and the attributes of everything in a tree, by path."""
    found = {}
    for path in (folder, *folder.rglob("*")):
        info = path.lstat()
        names = os.listxattr(path, follow_symlinks=False)
        attributes = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
        contents = str(path.readlink()) if path.is_symlink() else None
        if stat.S_ISREG(info.st_mode):
            contents = (hashlib.sha256(path.read_bytes()).hexdigest(), info.st_nlink, info.st_mtime_ns)
        found[str(path.relative_to(folder))] = (info.st_mode, info.st_uid, info.st_gid, attributes, contents)
    return found


def overwrite(file, data):
    """Write to the start of a file, and keep the size and time that rsync's quick check compares."""
    before = file.stat()
    with file.open("r+b") as opened:
        opened.write(data)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


async def _run_standby(folder, standby_folder, port):
    pair = Pair(
        Path(folder), Path(standby_folder), port=int(port), images=BtrfsImages(Path(folder, "mounts"))
    )
    await pair.receiver.run(pair.standby)


if __name__ == "__main__":
    asyncio.run(_run_standby(*sys.argv[1:]))
