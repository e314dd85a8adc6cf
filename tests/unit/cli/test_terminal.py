"""What others wrote does not steer the terminal."""

from edgekube.cli.output import coloured_table, plain_table


def test_control_characters_in_cells_are_spelled_out():
    rows = [["\x1b]52;c;eA==\x07\r\x9bä"]]
    for table in (plain_table(["A"], rows), coloured_table(["A"], rows)):
        assert table.endswith("^[]52;c;eA==\\x07\\r\\x9bä\n")
