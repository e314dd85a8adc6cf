"""Builds stand-in images that have the names of real applications.

A stand-in listens on the ports in the application's manifest, passes its probes, and stores an ID in its
volume.
"""

import re
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib import pki
from edgekube.lib.architecture import goarch

START_SCRIPT = r"""set -e
echo "started $APP"
[ -s $DATA/id ] || dd if=/proc/sys/kernel/random/uuid of=$DATA/id conv=fsync
for port in $PLAIN; do nc -ll -p $port -e sh /answer & done
if [ "$TLS" ]; then
    cd $DATA; openssl s_server -quiet -WWW -accept $TLS -cert /tls.pem &
fi
wait
"""
RESPONSE_SCRIPT = r"""
while read -r name value && [ ${#name} -gt 1 ]; do
    case $name in [Ss]ec-[Ww]eb[Ss]ocket-[Kk]ey:) key=${value%?} ;; esac
done
if [ -z "$key" ]; then printf 'HTTP/1.0 200 OK\r\nContent-Length: 37\r\n\r\n'; exec cat $DATA/id; fi
accept=$(printf %s ${key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11 | sha1sum | head -c40 | xxd -r -p | base64)
printf 'HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: %s\r\n\r\n' $accept
while printf '\201\004tick'; do sleep 0.2; done
"""  # noqa: E501
LOG_COLLECTOR_SCRIPT = "while sleep 1; do grep -H started /var/log/containers/*_default_*.log; done"


def write_image(folder, name, script, *, architecture=None, **more):
    first = name.partition("/")[0]
    full = f"docker.io/library/{name}" if "/" not in name else name if "." in first else f"docker.io/{name}"
    write_archive(
        folder / f"{re.sub('[/:]', '-', name)}.tar",
        full,
        binary=Path(shutil.which("busybox")),
        applets=("sh",),
        command=("sh", "-c", script),
        architecture=architecture or goarch(),
        **more,
    )


def write_stand_in(folder, container):
    ports = {
        each["name"]: str(each["containerPort"]) for each in container["ports"] if "protocol" not in each
    }
    tls = ports.pop("https", "")
    env = {
        "APP": container["name"],
        "DATA": container["volumeMounts"][0]["mountPath"],
        "TLS": tls,
        "PLAIN": " ".join(ports.values()),
    }
    write_image(
        folder,
        container["image"],
        START_SCRIPT,
        env=env,
        files={"answer": RESPONSE_SCRIPT.encode(), **(openssl() if tls else {})},
    )


def openssl():
    """Return the image files for openssl, its libraries and a TLS certificate."""
    needed = re.findall(r"/\S+", subprocess.check_output(["ldd", "/bin/openssl"], text=True))
    now = datetime.now(UTC)
    pair = pki.issue(pki.new_authority("app", now), pki.Subject(name="app", hosts=("app",)), now)
    files = {path[1:]: ArchiveEntry(Path(path).read_bytes(), 0o755) for path in ("/bin/openssl", *needed)}
    return files | {"tls.pem": pair.certificate + pair.key}
