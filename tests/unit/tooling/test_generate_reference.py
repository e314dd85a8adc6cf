"""Tests that the generator of the reference finds items in code, and refuses incomplete descriptions.

`make lint` runs the generator on the real code.
"""

import textwrap

import pytest

from edgekube.lib.metrics import MetricFamily
from tools.generate.reference.annotations import own_names
from tools.generate.reference.metrics import metric_table
from tools.generate.reference.pages import fill, require_descriptions
from tools.generate.reference.problems import link, mistakes
from tools.generate.reference.source import Argument, IncompleteReference, Source, passed_names

RECORDERS = {"warning": Argument("reason", 1), "node_event": Argument("reason", 0)}


def source_of(folder, **modules):
    package = folder / "edgekube"
    package.mkdir()
    for name, text in modules.items():
        (package / f"{name}.py").write_text(textwrap.dedent(text))
    return Source(package)


def reasons(source, **indirect):
    locations = {f"main.py:{function}": each for function, each in indirect.items()}
    return set(passed_names(source, RECORDERS, indirect=locations, catalog="events.toml"))


def test_reasons_are_found_through_constants_imports_and_wrappers(tmp_path):
    main = """
        from edgekube import names
        from edgekube.names import FIRST as RENAMED

        def report(text, reason):
            events.warning(pod, reason, text)

        def run():
            log.warning("%s", "LogMessage")
            events.warning(pod, "Literal" if ready else RENAMED, "Message")
            events.warning(pod, reason=names.SECOND)
            events.node_event(f"OutOf{resource}", "Message")
            report("Message", "Wrapped")
    """
    source = source_of(tmp_path, main=main, names='FIRST = "Imported"\nSECOND = "Qualified"')
    assert reasons(source) == {"Literal", "Imported", "Qualified", "OutOf*", "Wrapped"}


@pytest.mark.parametrize("line", ["events.node_event(fault.reason, text)", "watch(events.node_event)"])
def test_variable_reason_or_callback_is_refused_until_its_values_are_located(tmp_path, line):
    source = source_of(tmp_path, main=f"def run():\n    {line}", faults='ALL = {"Key": "TooHot"}')
    with pytest.raises(IncompleteReference, match=r"main\.py:run passes a variable"):
        reasons(source)
    assert reasons(source, run=["faults.py:ALL"]) == {"TooHot"}
    with pytest.raises(IncompleteReference, match=r"faults\.py:OTHER does not exist"):
        reasons(source, run=["faults.py:OTHER"])


def test_own_names_include_patterns_but_not_api_paths_or_prose(tmp_path):
    main = """
        KEY = "edgekube.io/connection"
        PATH = "edgekube.io/v1/cronpods"
        TEXT = "set edgekube.io/other"
        times = f"edgekube.io/mqtt-{command}-time"
    """
    assert set(own_names(source_of(tmp_path, main=main))) == {
        "edgekube.io/connection",
        "edgekube.io/mqtt-*-time",
    }


@pytest.mark.parametrize(
    ("described", "error"),
    [
        ([], r"Evicted \(main.py\) has no description"),
        ([("Evicted", " ")], r"Evicted \(main.py\) has no description"),
        ([("Evicted", "Text."), ("Old", "Text.")], "Old is no longer in the code"),
    ],
)
def test_descriptions_must_match_the_code(described, error):
    require_descriptions({"Evicted": "main.py"}, [("Evicted", "Text.")], catalog="events.toml")
    with pytest.raises(IncompleteReference, match=error):
        require_descriptions({"Evicted": "main.py"}, described, catalog="events.toml")


def test_metric_needs_a_help_text():
    metric = MetricFamily("pods", "gauge", "Pods.", ("node",), ())
    assert metric_table([metric]).endswith("| `pods` | gauge | `node` | Pods. |")
    with pytest.raises(IncompleteReference, match="no help text: `pods`"):
        metric_table([metric._replace(help="")])


def test_problem_needs_a_section_that_exists(tmp_path):
    (tmp_path / "nodes.md").write_text("## A node's disk\n\n```sh\n# Comment\n```\n")
    assert (
        link("nodes.md#a-nodes-disk", tmp_path) == "[A node's disk](../troubleshooting/nodes.md#a-nodes-disk)"
    )
    with pytest.raises(IncompleteReference, match="comment, which does not exist"):
        link("nodes.md#comment", tmp_path)


def test_problem_needs_a_known_reason_a_known_variant_and_all_values(tmp_path):
    (tmp_path / "a.py").write_text(
        'Problem(reason="DiskNotWritable", values={"path": path})\n'
        'Problem(reason="DiskNotWriteable")\n'
        'Problem(reason="DiskNotWritable", variant="Usb")\n'
        'Problem(reason="DiskNotWritable", values={"file": path})\n'
    )
    assert list(mistakes(Source(tmp_path))) == [
        "a.py raises DiskNotWriteable, which is not in the catalog.",
        "a.py selects Usb, which is not a variant of DiskNotWritable.",
        "a.py raises DiskNotWritable without a value for path.",
    ]


def test_only_the_generated_blocks_of_a_page_are_replaced():
    page = "# Title\n\n<!-- generated: pods -->\n\n{}\n\n<!-- end -->\n\nProse.\n"
    assert fill(page.format("old"), {"pods": "new"}) == page.format("new")
    with pytest.raises(IncompleteReference, match="do not have the same blocks: nodes"):
        fill(page.format("old"), {"pods": "new", "nodes": "new"})
