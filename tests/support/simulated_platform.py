"""Run edgekube's command lines in this process as macOS or Windows would: `python simulated_platform.py PLATFORM BARRED < LINES`.

What only Linux has cannot be imported: modules of the standard library, and packages that are not installed
there. Lines and answers are JSON.
"""

import argparse  # noqa: F401 - what the standard library itself loads by platform is loaded before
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

UNIX_ONLY = (
    "geteuid",
    "getuid",
    "fchmod",
    "memfd_create",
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


def run(words):
    from edgekube.cli.main import message_of, run  # noqa: PLC0415 - after the modules are barred
    from edgekube.lib.errors import EdgekubeError  # noqa: PLC0415

    with contextlib.redirect_stdout(Output()) as out, contextlib.redirect_stderr(Output()) as err:
        try:
            code = run(words)
        except EdgekubeError as error:
            code = message_of(error)
    return code, out.text(), err.text()


def main():
    platform = sys.argv[1]
    barred = sys.argv[2].split(",")
    sys.modules.update(dict.fromkeys(barred))
    if platform == "win32":
        for name in UNIX_ONLY:
            delattr(os, name)
        del signal.SIGWINCH
    sys.platform = platform
    print(json.dumps([run(words) for words in json.load(sys.stdin)]))


main()
