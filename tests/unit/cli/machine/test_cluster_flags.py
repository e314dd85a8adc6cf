"""Tests how `edgekube up` decides whether the cluster runs in a sandbox."""

import pytest

from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.machine import cluster_flags


@pytest.mark.parametrize(
    ("is_board", "flags", "has_sandbox"),
    [(False, [], True), (True, [], False), (False, ["--no-sandbox"], False), (True, ["--sandbox"], True)],
    ids=["pc", "board", "pc-with-flag", "board-with-flag"],
)
def test_only_a_pc_gets_a_sandbox_by_default(tmp_path, monkeypatch, is_board, flags, has_sandbox):
    model_file = tmp_path / "model"
    if is_board:
        model_file.write_text("Raspberry Pi 4 Model B Rev 1.4\0")
    monkeypatch.setattr(cluster_flags, "BOARD_MODEL_FILE", model_file)
    options = build_parser(BY_NAME["up"]).parse(["--data-dir", str(tmp_path / "data"), *flags])
    assert cluster_flags.up_options(options).sandbox is has_sandbox
