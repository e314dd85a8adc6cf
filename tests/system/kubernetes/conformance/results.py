"""Reads the results of Kubernetes' end-to-end tests from the JUnit files of Ginkgo 1 and 2."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET


class Skew(NamedTuple):
    """A test that is known to fail because it expects the behavior of an older Kubernetes.

    `name` is a part of the test's name, `failure` is a pattern for its failure message, and `why` is the
    reason.
    """

    name: str
    failure: str
    why: str


def known_failure_reason(name: str, failure: str, *, skew: Iterable[Skew]) -> str:
    """Return the reason why this failure is expected, or "" if it is unexpected."""
    return next((one.why for one in skew if one.name in name and re.search(one.failure, failure)), "")


def merge(files: Iterable[Path], target: Path) -> dict[str, str]:
    """Merge the JUnit files of all processes and runs into `target`.

    Returns:
        The failure message of each test that ran, by name. The message is "" if the test passed.
    """
    cases: dict[str, ET.Element] = {}
    for file in files:
        for case in ET.parse(file).iter("testcase"):
            name = case.attrib["name"].removeprefix("[It] ")
            cases[name] = max(cases.get(name, case), case, key=lambda one: (_failed(one), _ran(one)))
    # Setup and reporting steps are only counted if they fail.
    found = {
        name: _failure(case) for name, case in cases.items() if _failed(case) or (_ran(case) and _sig(name))
    }
    counts = {"tests": str(len(cases)), "failures": str(sum(map(_failed, cases.values())))}
    root = ET.Element("testsuites", counts)
    ET.SubElement(root, "testsuite", counts, name="Kubernetes e2e suite").extend(cases.values())
    ET.ElementTree(root).write(target, encoding="UTF-8", xml_declaration=True)
    return found


def table(found: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines of a table of passed and failed tests per SIG.

    Conformance tests and other tests have separate columns.
    """
    counts = Counter(
        (row, "[Conformance]" in name, not failure)
        for name, failure in found.items()
        for row in (_sig(name) or "suite", "total")
    )
    line = "{:<22}{:>20}{:>8}{:>16}{:>8}"
    yield line.format("SIG", "CONFORMANCE PASSED", "FAILED", "OTHERS PASSED", "FAILED")
    for row in sorted({row for row, _, _ in counts}):
        yield line.format(
            row, *(counts[row, part, passed] for part in (True, False) for passed in (True, False))
        )


def _sig(name: str) -> str:
    found = re.search(r"\[(sig-[-\w]+)\]", name) or re.search(r"\[(k8s\.io)\]", name)
    return found[1] if found else ""


def _failure(case: ET.Element) -> str:
    texts = (f"{part.tag}: {part.text or ''}" for part in case if part.tag in {"failure", "error"})
    return " ".join(" ".join(texts).split())


def _failed(case: ET.Element) -> bool:
    return bool(_failure(case))


def _ran(case: ET.Element) -> bool:
    return case.find("skipped") is None
