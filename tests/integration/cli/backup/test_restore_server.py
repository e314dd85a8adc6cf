"""Tests the restore of a server from only the backup destination and its key."""

import sys
from pathlib import Path

import pytest

from edgekube.api.edge.backups import KEY_PATH, SERVER_BACKUP_PATH
from edgekube.lib.process.programs import run_program
from tests.support.backups import KEY, backup_server
from tests.support.waiting import until


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_wrong_key_and_damaged_backup_change_nothing_and_an_older_backup_works(tmp_path, monkeypatch):
    async def restore(key, *options, command="restore"):
        (tmp_path / "key").write_text(f"{key}\n")
        result = await run_program(
            str(Path(sys.executable).with_name("edgekube")),
            *("backup", command, "--from", str(server.destination), *options),
            *(f"--key-file={tmp_path}/key", f"--data-dir={tmp_path}/new"),
        )
        return (result.stderr if result.exit_code else result.stdout).decode()

    async with backup_server(tmp_path, monkeypatch) as server:
        # As after a CA rotation, the destination's first key is not the server's current one.
        await server.configure()
        key = (await server.call("GET", KEY_PATH)).decode()
        await until(lambda: any(server.destination.glob("server-verified/*")), seconds=120, interval=0.1)
        packs = set(server.destination.glob("server/data/*/*"))
        newest = (await server.call("POST", SERVER_BACKUP_PATH))["items"][-1]["id"][:8]
    for pack in set(server.destination.glob("server/data/*/*")) - packs:
        pack.write_bytes(bytes(8) + pack.read_bytes()[8:])

    assert "the key does not open the backups of the server" in await restore("wrong")
    assert f"the backup {newest} is damaged" in await restore(key)
    assert not (tmp_path / "new").exists()
    older = (await restore(key, command="list")).splitlines()[1].split()[1]
    assert "cannot be read with" in await restore(KEY, older)
    assert f"restored the backup {older}" in await restore(key, older)
    assert (tmp_path / "new/tls/client-ca.crt").read_bytes() == (
        tmp_path / "server1/tls/client-ca.crt"
    ).read_bytes()
