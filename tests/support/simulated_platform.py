"""Runs edgekube commands in this process as if it were on macOS or Windows.

Usage: `python simulated_platform.py PLATFORM BLOCKED_MODULES < COMMANDS`

The blocked modules cannot be imported. They are the standard library modules and packages that exist only on
Linux. The commands on stdin and the results on stdout are JSON.
"""

import argparse  # noqa: F401 - load platform-dependent standard modules before faking the platform
import contextlib
import http.client  # noqa: F401
import io
import json
import os
import signal
import ssl  # noqa: F401
import subprocess  # noqa: F401
import sys
import tempfile  # noqa: F401
import threading  # noqa: F401
import zoneinfo  # noqa: F401

from edgekube.lib import libc

UNIX_ONLY = (
    "geteuid",
    "getuid",
    "fchmod",
    "fork",
    "O_DIRECTORY",
    "O_CLOEXEC",
    "setsid",
    "getgroups",
)


class Output(io.TextIOWrapper):
    def __init__(self):
        super().__init__(io.BytesIO(), encoding="utf-8", write_through=True)

    def text(self):
        return self.buffer.getvalue().decode()


def run(args):
    from edgekube.cli.main import format_error, run  # noqa: PLC0415 - import only after blocking modules
    from edgekube.lib.errors import EdgekubeError  # noqa: PLC0415

    with contextlib.redirect_stdout(Output()) as out, contextlib.redirect_stderr(Output()) as err:
        try:
            code = run(args)
        except EdgekubeError as error:
            code = format_error(error)
    return code, out.text(), err.text()


def main():
    platform = sys.argv[1]
    blocked_modules = sys.argv[2].split(",")
    sys.modules.update(dict.fromkeys(blocked_modules))
    if platform == "win32":
        for name in UNIX_ONLY:
            delattr(os, name)
        del signal.SIGWINCH
        libc.libc = None
    sys.platform = platform
    print(json.dumps([run(args) for args in json.load(sys.stdin)]))


main()
