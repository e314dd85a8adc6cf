"""Sends requests to the kubelet's /logs/ endpoint."""

import os

import pytest

from edgekube.agent.kubelet.log.node_logs import answer

FAKE_JOURNALCTL = """#!/bin/sh
case "$1" in
--field) printf 'kubelet.service\\ncrond.service\\n' ;;
*) for word in "$@"; do printf '%s\\n' "$word"; done ;;
esac
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    """Return a fake /var/log, and install a fake journalctl that prints its arguments."""
    log = tmp_path / "log"
    outside = tmp_path / "outside"
    (log / "pods").mkdir(parents=True)
    (log / "web").mkdir()
    outside.mkdir()
    for path, data in (
        (log / "boot.log", b"hello\n" * 20_000),
        (log / "wtmp", b"a\0b"),
        (log / "a b<c>.log", b"odd"),
        (log / "pods" / "x.log", b"x"),
        (log / "web" / "web.log", b"of web\n"),
        (outside / "secret", b"secret"),
    ):
        path.write_bytes(data)
    (log / "out").symlink_to(outside)
    (log / "latest.log").symlink_to("boot.log")
    os.mkfifo(log / "pipe")
    program = outside / "journalctl"
    program.write_text(FAKE_JOURNALCTL)
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{outside}:/usr/bin:/bin")
    return log


async def get(root, url, **options):
    found = await answer(url, root, **options)
    body = b"".join([piece async for piece in found.body])
    assert found.headers.get("Content-Length", str(len(body))) == str(len(body))
    return found.code, found.headers, body.decode()
