"""Tests that run against real boards over SSH and produce a hardware report.

Run them with `pytest hw_tests --board USER@HOST`. By default they only read from the board, and `--allow`
enables the tests that write, run pods or reboot. The first line of each test's docstring is its title in the
report. Read `conftest` first.
"""
