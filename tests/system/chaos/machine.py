"""Gives each lab machine its own disk and clock, so that a power cut loses unsynced data."""

import errno
import fcntl
import os
import struct
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

DISK_SIZE = "300M"
EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2


def run(*command):
    subprocess.run(command, check=True)


class Machine:
    """One machine of `lab`. Its disk image and clock offset are files in `folder`."""

    def __init__(self, lab, name, folder):
        self.lab = lab
        self.name = name
        self.disk = lab.options.directory / name
        self.pod_logs = self.disk / "logs/machine/var-log/pods"
        self._image, self._offset, self._library = (
            folder / f"{name}.{end}" for end in ("img", "clock", "so")
        )
        self._offset.write_bytes(bytes(8))
        self.disk.mkdir(parents=True)
        self._image.touch()
        run("cc", "-shared", "-fPIC", "-o", self._library, Path(__file__).with_name("wrong_clock.c"))
        run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", self._image, DISK_SIZE)
        run("mount", "-o", "loop", self._image, self.disk)

    def close(self):
        run("umount", "--lazy", self.disk)
        self._image.unlink()

    def power_on(self):
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("LD_PRELOAD", str(self._library))
            environment.setenv("CLOCK_OFFSET_FILE", str(self._offset))
            self.lab.power(self.name, "on")
        self.lab.link(self.name, "up")

    def cut_power(self):
        """Stop all processes, the disk and the network at once. Peers do not even get a TCP reset."""
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        folder = os.open(self.disk, os.O_RDONLY)
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(folder)
        self.lab.link(self.name, "down")
        self.lab.cut_power(self.name)
        # Mount a copy, because the mount namespaces of the other machines keep the stopped file system in
        # use.
        copy = self._image.with_suffix(".copy")
        run("cp", "--sparse=always", self._image, copy)
        self.close()
        run("mount", "-o", "loop", copy.rename(self._image), self.disk)

    def processes(self, substring=""):
        """Return the machine's processes whose command line contains `substring`."""
        found = []
        for process in psutil.Process(self.lab.machine(self.name).handle.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if substring in " ".join(process.cmdline()):
                    found.append(process)
        return found

    def set_clock(self, offset):
        """Shift the clock of the server, broker and agent by `offset` seconds.

        podman and the pods keep the real time.
        """
        with self._offset.open("r+b") as file:
            file.write(struct.pack("q", offset))

    @contextmanager
    def full_disk(self):
        filler = self.disk / "filler"
        with filler.open("wb", buffering=0) as file:
            for size in (1 << 20, 4096):
                try:
                    while True:
                        os.posix_fallocate(file.fileno(), filler.stat().st_size, size)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
        yield
        filler.unlink()
