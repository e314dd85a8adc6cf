"""Tests that untrusted text cannot send control sequences to the terminal."""

from edgekube.cli.output import format_table


def test_control_characters_in_table_cells_are_escaped():
    rows = [["\x1b]52;c;eA==\x07\r\x9bä"]]
    for table in (format_table(["A"], rows), format_table(["A"], rows, colored=True)):
        assert table.endswith("^[]52;c;eA==\\x07\\r\\x9bä\n")
