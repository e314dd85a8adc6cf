"""Tests that untrusted text cannot send control sequences to the terminal."""

from edgekube.cli.output import colored_table, plain_table


def test_control_characters_in_table_cells_are_escaped():
    rows = [["\x1b]52;c;eA==\x07\r\x9bä"]]
    for table in (plain_table(["A"], rows), colored_table(["A"], rows)):
        assert table.endswith("^[]52;c;eA==\\x07\\r\\x9bä\n")
