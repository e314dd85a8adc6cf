"""Follows the guide for a dead server in a cluster of two, and then lets the old server return.

`test_pages` follows the same page with three boards.
"""

import os
import time

import pytest

from tests.support import guides
from tests.support.machines import internet
from tests.support.machines.nspawn import Lan
from tests.support.paths import REPO_ROOT
from tests.system.guides.home import Home
from tests.system.guides.images import stand_ins
from tests.system.guides.reader import Reader

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(
        "replace-a-board" not in (os.environ.get("PAGES") or "replace-a-board"), reason="PAGES omits the page"
    ),
]

PAGE = REPO_ROOT / "docs/how-to/replace-a-board.md"
TRANSCRIPT = REPO_ROOT / "build/guides/dead-server.log"


@pytest.fixture
def home(tmp_path):
    images = stand_ins(tmp_path)
    with Lan(f"dead{os.getpid()}") as lan, internet.running_internet(lan, downloads=None, images=images):
        machines = Home(lan, pis=("pi1", "pi2"))
        machines.create()
        machines.make_cluster()
        yield machines
        for name in ("pi1", "pi2"):
            print(machines.machines[name].journal(lines=100))


def follow(home, heading, transcript):
    section = PAGE.read_text().partition(f"### {heading}\n")[2].partition("\n##")[0]
    steps = guides.parse(section).steps
    assert steps
    started = time.monotonic()
    reader = Reader(home, transcript)
    reader.follow(steps)
    print(f"=== {heading}: {time.monotonic() - started:.0f} s in total", file=transcript, flush=True)
    assert not reader.failures, "\n\n".join(reader.failures)


def test_second_board_takes_over_and_the_old_server_stops_when_it_returns(home):
    old = home.machines["pi1"]
    new = home.machines["pi2"]
    TRANSCRIPT.parent.mkdir(parents=True, exist_ok=True)
    with TRANSCRIPT.open("w") as transcript:
        follow(home, "Prepare while the server works", transcript)
        new.path("/root/key").write_text(old.run("edgekube backup key"))
        assert "is running at" in new.attempt("edgekube backup restore server --key-file /root/key -y").stderr
        follow(home, "Take over", transcript)

    assert b'"replacedServers":["' in new.path("/var/lib/edgekube/agent/membership.json").read_bytes()

    # After a power cut, the old server can start before the new one.
    new.power_off()
    old.start()
    old.wait_until("edgekube get nodes && pgrep httpd")
    new.start()
    old.wait_until(
        "! pgrep httpd && ! edgekube get nodes && { edgekube status || true; } | grep ServerReplaced"
    )
    assert "water the tomatoes" in new.wait_until("edgekube exec diary-0 -- cat /data/todo")
