"""Tests how the benchmarks observe the memory and the TLS handshakes of a real namespace."""

import os
import signal
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.host.network.netns import run_inside
from edgekube.install.local import sandbox
from tests.benchmarks import observers

pytestmark = pytest.mark.root

HOLD_MEMORY = """
import os, signal
data = b"x" * (64 << 20)
if os.fork():
    print(flush=True)
signal.pause()
"""
INIT = """
ip link set lo up
"$0" -Sc "$1" &
unshare --pid --fork "$0" -Sc "$1" &
wait
"""


@pytest.fixture
def init():
    """Yield the PID of a machine that runs HOLD_MEMORY once by itself, and once in a container."""
    command = ("unshare", "--pid", "--net", "--kill-child", "sh", "-c", INIT, sys.executable, HOLD_MEMORY)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as launcher:
        pid = sandbox.first_child(launcher)
        try:
            assert launcher.stdout.read(2) == b"\n\n"
            yield pid
        finally:
            os.kill(pid, signal.SIGKILL)


def test_peak_leaves_out_containers_and_the_copy_in_a_forked_child(init):
    with observers.memory_samples(init) as samples:
        pass
    assert 64 < samples[0].total() < 80


def test_cipher_is_read_from_the_handshake_on_the_wire(init, tmp_path):
    files = (tmp_path / "tls.crt", tmp_path / "tls.key")
    key = ("-newkey", "ed25519", "-nodes", "-keyout", files[1])
    subprocess.run(("openssl", "req", "-x509", "-subj", "/CN=a", *key, "-out", files[0]), check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    namespace = Path(f"/proc/{init}/ns/net")
    client = ("nsenter", f"--net={namespace}", "openssl", "s_client", "-connect", "127.0.0.1:8883")
    with (
        observers.capture_packets(init) as capture,
        run_inside(namespace, lambda: socket.create_server(("127.0.0.1", 8883))) as listener,
    ):
        listener.settimeout(30)
        for suite in ("TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_256_GCM_SHA384"):
            with subprocess.Popen((*client, "-ciphersuites", suite), stdin=subprocess.PIPE):
                context.wrap_socket(listener.accept()[0], server_side=True).close()
        # The kernel sends a segment again if a busy client is slow to acknowledge it.
        ciphers = dict.fromkeys(iter(lambda: observers.next_cipher(capture, 8883), None))
        assert list(ciphers) == ["ChaCha20", "AES-256-GCM"]
