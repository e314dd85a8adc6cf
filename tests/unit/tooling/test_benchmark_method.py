"""Tests how the benchmarks repeat their runs and summarize the results."""

from tests.benchmarks import method


def test_table_shows_the_median_the_range_and_the_ratio_to_the_reference():
    samples = {"new": {"time": [1, 9, 2], "calls": [3, 3, 3]}, "old": {"time": [4, 4, 4000]}}
    assert cells(method.format_samples(samples, "old"))[2:] == [
        ["time", "2 (1 to 9), ratio 0.50", "4 (4 to 4,000)"],
        ["calls", "3", ""],
    ]


def cells(table):
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines() if "|" in line]
