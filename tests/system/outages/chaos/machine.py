"""Gives each lab machine its own clock, finds its processes and fills its disk."""

import os
import shutil
import struct
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.disks import fill_disk


class Machine:
    """One machine of `lab`. Its clock offset is a file in a temporary directory."""

    def __init__(self, lab, name):
        self.lab = lab
        self.name = name
        self.disk = lab.disk(name).folder
        self.pod_logs = self.disk / "machine/var-log/pods"
        # The broker runs as another user, which cannot enter pytest's directories.
        self._folder = tempfile.TemporaryDirectory(prefix="edgekube-clock-")
        folder = Path(self._folder.name)
        self._offset = folder / f"{name}.clock"
        self._library = folder / f"{name}.so"
        self._offset.write_bytes(bytes(8))
        source = Path(__file__).with_name("wrong_clock.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self._library, source], check=True)
        # The broker also inherits no environment variables, so a wrapper sets them.
        variables = f"LD_PRELOAD={self._library} CLOCK_OFFSET_FILE={self._offset}"
        (folder / "mosquitto").write_text(f'#!/bin/sh\n{variables} exec {shutil.which("mosquitto")} "$@"\n')
        for path in (folder, *folder.iterdir()):
            path.chmod(0o755)

    def power_on(self):
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("PATH", self._folder.name, prepend=os.pathsep)
            environment.setenv("LD_PRELOAD", str(self._library))
            environment.setenv("CLOCK_OFFSET_FILE", str(self._offset))
            self.lab.power(self.name, "on")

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
        fill_disk(filler)
        yield
        filler.unlink()
