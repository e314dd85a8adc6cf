"""Tests `edgekube image` on a machine whose agent is not running.

tests/integration/agent/kubelet/images/test_commands.py covers a running agent.
"""

import gzip
import io
import sys
from types import SimpleNamespace

import pytest

from edgekube.cli.main import run
from edgekube.cli.parsing import UsageError
from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import LabOptions
from edgekube.lab.state import StateFile, initial_state
from edgekube.lib.architecture import goarch


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Return the images folder of a node below `tmp_path`."""
    monkeypatch.setattr("os.geteuid", lambda: 0)
    (tmp_path / "agent").mkdir()
    return tmp_path / "agent" / "images"


def archive(tmp_path, architecture=""):
    write_archive(tmp_path / "app.tar", "app:1", files={"a": b"b"}, architecture=architecture or goarch())
    return (tmp_path / "app.tar").read_bytes()


def import_content(tmp_path, content, *flags):
    (tmp_path / "given").write_bytes(content)
    return run(["image", "import", str(tmp_path / "given"), "--data-dir", str(tmp_path), *flags])


def test_image_import_fails_on_a_machine_that_is_not_set_up_as_a_node(tmp_path, folder):
    folder.parent.rmdir()
    with pytest.raises(UsageError, match="has no node"):
        import_content(tmp_path, archive(tmp_path))


def test_image_import_command_rejects_truncated_or_damaged_archives(tmp_path, folder, capsys):
    whole = archive(tmp_path)
    packed = gzip.compress(whole)
    for wrong in (b"# edgekube", whole[:3000], packed[:-20], packed[:-9] + b"damaged!!"):
        with pytest.raises(UsageError, match=r"cannot import .*given: .* is (not an image archive|damaged)"):
            import_content(tmp_path, wrong)
    assert list(folder.iterdir()) == []
    for right in (whole, packed):
        assert import_content(tmp_path, right) == 0
        assert capsys.readouterr().out.startswith("Queued docker.io/library/app:1.")
        assert [file.read_bytes() for file in folder.iterdir()] == [whole]


def test_image_import_reads_standard_input(tmp_path, folder, monkeypatch):
    whole = archive(tmp_path)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(gzip.compress(whole))))
    assert run(["image", "import", "-", "--data-dir", str(tmp_path)]) == 0
    assert [file.read_bytes() for file in folder.iterdir()] == [whole]


def test_image_for_another_architecture_is_imported_only_with_the_other_architecture_flag(tmp_path, folder):
    foreign = archive(tmp_path, "s390x")
    with pytest.raises(UsageError, match=f"built for s390x, but this node is {goarch()}"):
        import_content(tmp_path, foreign)
    assert import_content(tmp_path, foreign, "--other-architecture=skip") == 0
    assert list(folder.iterdir()) == []
    assert import_content(tmp_path, foreign, "--other-architecture=import") == 0
    assert [file.read_bytes() for file in folder.iterdir()] == [foreign]


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("args", [["ls"], ["rm", "app:1"]])
def test_image_ls_and_rm_fail_without_a_running_agent(tmp_path, capsys, args):
    assert run(["image", *args, "--data-dir", str(tmp_path)]) == 1
    assert "the agent is not running" in capsys.readouterr().err


def test_image_command_shows_non_root_users_the_complete_sudo_command(monkeypatch):
    args = ["image", "rm", "--force", "app:1", "--lab"]
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "argv", ["/opt/bin/edgekube", *args])
    with pytest.raises(UsageError, match="sudo /opt/bin/edgekube image rm --force app:1 --lab"):
        run(args)


@pytest.mark.usefixtures("folder")
def test_image_import_command_can_import_on_every_node_of_a_simulated_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.cli.lab.LABS", tmp_path)
    StateFile(tmp_path / "lab").write(initial_state(LabOptions(directory=tmp_path / "lab", nodes=2), []))
    archive(tmp_path)
    assert run(["image", "import", str(tmp_path / "app.tar"), "--lab"]) == 0
    assert sorted(file.parts[-4] for file in tmp_path.glob("lab/*/agent/images/*")) == ["node1", "node2"]
