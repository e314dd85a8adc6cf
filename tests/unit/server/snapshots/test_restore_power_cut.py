"""Tests that an interrupted restore leaves a server that starts with the old or the restored state."""

import itertools
import os
import shutil

from edgekube.cli.main import run
from edgekube.config.paths import ServerPaths
from edgekube.server.snapshots.archive import Snapshots
from tests.support.snapshots import SECRET, put, started_server


async def state_after_start(paths):
    async with started_server(paths) as encryption:
        keys = [file.read_bytes() for file in sorted(paths.tls.glob("[!.]*-ca.*"))]
        return (await encryption.store.get(SECRET)).value, keys


async def test_restore_of_another_cluster_is_atomic_and_can_be_undone_wherever_it_stops(
    tmp_path, monkeypatch
):
    source = ServerPaths(tmp_path / "source")
    target = ServerPaths(tmp_path / "target")
    for paths in (target, source):
        async with started_server(paths) as encryption:
            await put(encryption.store, SECRET, paths.root.name.encode())
            (tmp_path / "saved").write_bytes(await Snapshots(encryption, paths.backup_key).take())
    old = await state_after_start(target)
    restored = await state_after_start(source)
    numbers = itertools.count()
    cuts = []
    replace = os.replace

    def copy_and_replace(*arguments):
        # Each rename commits one step. Most of them only write another key, so a sample is enough.
        if next(numbers) % 8 == 0 or "state.db" in str(arguments) or "restore.started" in str(arguments):
            cuts.append(ServerPaths(shutil.copytree(target.root, tmp_path / f"cut{len(cuts)}")))
        replace(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", copy_and_replace)
        flags = (f"--data-dir={target.root}", f"--key-file={source.backup_key}", "--force")
        run(["backup", "restore", str(tmp_path / "saved"), *flags])
    outcomes = []
    for paths in (*cuts, target):
        outcomes.append(await state_after_start(paths))
        if outcomes[-1] == restored:
            run(["backup", "undo", f"--data-dir={paths.root}"])
            assert await state_after_start(paths) == old
    assert [state for state, _ in itertools.groupby(outcomes)] == [old, restored]
