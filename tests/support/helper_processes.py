"""Inspects the real processes of helper programs, such as Mosquitto and etcd."""

import subprocess
from pathlib import Path

CAP_NET_BIND_SERVICE = 1 << 10
CAP_NET_ADMIN = 1 << 12


def status_of(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: values.split() for name, _, values in (line.partition(":") for line in lines)}


def unprivileged_user(pid, capabilities=0):
    """Assert that a process has no privileges except the `capabilities` mask, and return its user ID."""
    status = status_of(pid)
    (user,) = set(status["Uid"] + status["Gid"])
    assert user not in {"0", "65534"}, f"{status['Name']} runs as root or as nobody"
    assert status["Groups"] == []
    assert int(status["CapPrm"][0], 16) == capabilities
    assert status["NoNewPrivs"] == ["1"]
    return int(user)


def run_as(pid, script):
    """Run a shell script with the user and the working directory of a process."""
    user = int(status_of(pid)["Uid"][0])
    command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "sh", "-c", script]
    return subprocess.run(command, cwd=f"/proc/{pid}/cwd", capture_output=True, text=True, check=False)


def readable_keys(pid):
    """Return the names of the private keys that a process can read in its working directory."""
    return run_as(pid, "grep -rls 'PRIVATE KEY' .").stdout.replace("./", "").split()


def assert_cannot_read(pid, file):
    """Assert that a process can read a file neither by its path nor through its working directory."""
    assert file.read_bytes()
    folder = Path(f"/proc/{pid}/cwd").readlink()
    for path in (file, Path(*[".."] * len(folder.parts), *file.parts[1:])):
        assert "Permission denied" in run_as(pid, f"cat '{path}'").stderr
