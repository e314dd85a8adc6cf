"""Runs the real agent, and breaks each of its loops when a test requests it.

The first argument is a directory, and the others are those of `edgekube`. When the file `start` appears in
that directory, this program injects the faults and then writes its observations to `result.json`.
"""

import asyncio
import json
import sys
from contextlib import suppress
from pathlib import Path

from edgekube.cli.main import main
from edgekube.host.service import health_socket
from edgekube.lib import supervisor
from edgekube.lib.aio import race
from tests.support.loops import BreakableSupervisor, Subscriptions
from tests.support.waiting import until


def unwatched_tasks() -> set[asyncio.Task]:
    """Return the tasks whose end nothing would notice, because no group and no other task waits for them."""
    return {task for task in asyncio.all_tasks() if not task._callbacks}


async def break_all(loops: BreakableSupervisor) -> dict:
    await until(lambda: not loops.find("image-store/verify"), "the one-time work has ended", seconds=60)
    unwatched = unwatched_tasks()
    await asyncio.sleep(1)
    result = {
        "unwatched": sorted(task.get_coro().__qualname__ for task in unwatched & unwatched_tasks()),
        "restarted_before": [each.path for each in loops.loops if each.starts > 1],
        "before": loops.paths(),
        "errors": [],
    }
    subscriptions = Subscriptions()
    for path in result["before"]:
        for crash in (False, True):
            try:
                await loops.break_loop(path, crash=crash, seconds=30)
            except TimeoutError as error:
                result["errors"].append(f"{path}: {error}")
    with suppress(TimeoutError):
        await until(lambda: set(result["before"]) <= set(loops.paths()), seconds=30)
    return result | {"after": loops.paths(), "leaked": subscriptions.added()}


def run(directory: Path) -> None:
    class Publisher(health_socket.HealthPublisher):
        async def monitor(self, main) -> None:
            await race(super().monitor(main), self.serve_test())

        async def serve_test(self) -> None:
            await until((directory / "start").exists, seconds=None)
            (directory / "start").unlink()
            draft = directory / "draft.json"
            draft.write_text(json.dumps(await break_all(self.supervisor)))
            draft.rename(directory / "result.json")
            await asyncio.Event().wait()

    supervisor.FIRST_DELAY_SECONDS = 0.02
    health_socket.Supervisor = BreakableSupervisor
    health_socket.HealthPublisher = Publisher
    main()


if __name__ == "__main__":
    run(Path(sys.argv.pop(1)))
