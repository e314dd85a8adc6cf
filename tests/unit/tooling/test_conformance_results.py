"""Tests the report of the conformance tests, using JUnit files in Ginkgo 2's format."""

from tests.system.kubernetes.conformance import results

RUN = """<testsuites><testsuite>
<testcase name="[SynchronizedBeforeSuite]"/>
<testcase name="[It] [sig-apps] a [Conformance]">{}</testcase>
<testcase name="[It] [sig-node] b [Serial]">{}</testcase>
<testcase name="[It] [sig-node] c"><skipped/></testcase>
</testsuite></testsuites>"""


def test_merged_conformance_results_count_each_test_once(tmp_path):
    (tmp_path / "0").write_text(RUN.format("", "<skipped/>"))
    (tmp_path / "1").write_text(RUN.format("<skipped/>", '<error type="panicked"/>'))
    found = results.merge(sorted(tmp_path.iterdir()), tmp_path / "all")
    assert results.merge([tmp_path / "all"], tmp_path / "again") == found
    rows = [" ".join(line.split()) for line in results.table(found)]
    assert rows[1:] == ["sig-apps 1 0 0 0", "sig-node 0 0 0 1", "total 1 0 0 1"]


def test_known_conformance_failure_must_match_both_test_name_and_message(tmp_path):
    skew = [results.Skew("[sig-apps] a", "timed out a.go:18$", "outdated")]
    for line, excuses in ((18, ["outdated", ""]), (180, ["", ""])):
        failure = f"<failure>timed out\n  a.go:{line}</failure>"
        (tmp_path / "0").write_text(RUN.format(failure, failure))
        found = results.merge([tmp_path / "0"], tmp_path / "all")
        assert [results.known_failure_reason(*each, skew=skew) for each in found.items()] == excuses
