"""Tests how the join process reports failures."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.attack("joining host", "joins the cluster without authorization")


@pytest.mark.parametrize(
    ("file", "message"), [("missing", "No such file or directory"), (".", "Is a directory")]
)
def test_join_exits_with_an_error_if_the_token_file_is_unreadable(tmp_path, file, message):
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "edgekube.agent.joining.enroll",
            "--server",
            "https://127.0.0.1:1",
            "--token-file",
            tmp_path / file,
            "--node-name",
            "pi",
            "--data-dir",
            tmp_path,
        ],
        capture_output=True,
        text=True,
        check=False,
        timeout=50,
    )
    assert (result.returncode, result.stderr) == (1, f"join: --token-file {tmp_path / file}: {message}\n")


def test_waiting_message_names_the_websocket_url_instead_of_the_forwarded_port(tmp_path):
    flags = ["--server=https://127.0.0.1:254", "--websocket-url=wss://example.com/nodes", "--node-name=pi"]
    command = [sys.executable, "-m", "edgekube.agent.joining.enroll", *flags, f"--data-dir={tmp_path}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            line = next(each for each in process.stderr if "://" in each)
        finally:
            process.kill()
    assert line.startswith("join: wss://example.com/nodes: the WebSocket failed")
