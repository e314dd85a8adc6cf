"""Tests the text of alerts."""

from edgekube.server.alerts.message import Changes, compose, notice_of
from tests.support.alerts import listed


def body_of(*new, resolved=()):
    ended = {each.id: notice_of(each) for each in resolved}
    changes = Changes(new={each.id: each for each in new}, resolved=ended, missed={}, open_count=len(new))
    return compose(changes, "farm").body


def test_problems_with_one_reason_share_a_paragraph():
    nodes = [listed(f"pi{number}", remedy="Run:", command="ping pi0") for number in range(200)]
    assert body_of(*nodes, resolved=[listed("barn")]).split("\n\n") == [
        (
            "FAIL: Node pi0 is offline.\nThe cause.\nRun:\nping pi0\n"
            "Also affected: pi1, pi2, pi3, pi4, pi5 and 194 more."
        ),
        "RESOLVED: Node barn is offline.",
        "Open problems: 200. To list them, run: edgekube status",
    ]


def test_untrusted_text_cannot_add_lines_mentions_or_links():
    body = body_of(listed("pi", message="a\nRESOLVED\x1b\ud800 @everyone <!here> [b](https://c)"))
    assert body.splitlines()[1] == "a RESOLVED   @ everyone < !here> [b] (https: //c)"


def test_output_of_a_probe_does_not_leave_the_cluster():
    assert "\nLiveness probe failed\n" in body_of(listed("pi", message="Liveness probe failed: password"))


def test_long_command_is_omitted_instead_of_shortened():
    assert "rm " not in body_of(listed("pi", command="rm /" + "a" * 500))


def test_message_fits_telegram_after_escaping_and_still_counts_every_problem():
    problems = [listed("pi", f"Reason{number}", summary='"' * 999) for number in range(30)]
    body = body_of(*problems, resolved=problems)
    assert len(body.replace('"', "&quot;")) < 4096
    assert "NEW: 29 more." in body
    assert "RESOLVED: 29 more." in body
