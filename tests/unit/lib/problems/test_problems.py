"""Tests the collection of a process's problems and repairs."""

from msgspec.structs import replace

from edgekube.lib.problems import MAX_PROBLEMS, Problem, ProblemError, Problems, Repair

PROBLEM = Problem(reason="KeyDamaged", message="The key is empty")


def test_error_text_contains_the_message_the_remedy_and_the_command():
    problem = Problem(reason="BrokerNotDelivering", message="No echo.", values={"path": "/a b; rm"})
    assert str(ProblemError(problem)) == (
        "No echo (see docs/troubleshooting/server.md#the-broker-does-not-deliver-messages). "
        "Read the broker's log: sudo tail -n 50 '/a b; rm'"
    )


def test_unknown_reason_variant_or_value_gives_a_generic_text():
    assert (PROBLEM.severity, PROBLEM.docs) == ("Critical", "docs/troubleshooting/README.md")
    assert Problem(reason="BrokerNotDelivering", message="", variant="New").command == "sudo tail -n 50 PATH"
    assert Problem(reason="DnsFailing", message="").command == "sudo edgekube status --local"


def test_repeated_problem_is_logged_once(caplog):
    problems = Problems()
    problems.report(PROBLEM)
    problems.report(PROBLEM)
    assert problems.current == (PROBLEM,)
    assert len(caplog.records) == 1


def test_clearing_a_problem_keeps_those_with_other_keys():
    problems = Problems()
    other = replace(PROBLEM, message="The other key is empty")
    problems.report(PROBLEM, key="a")
    problems.report(other, key="b")
    problems.clear("KeyDamaged", key="a")
    assert problems.current == (other,)


def test_number_of_problems_is_bounded():
    problems = Problems()
    for number in range(MAX_PROBLEMS + 1):
        problems.report(PROBLEM, key=str(number))
    assert len(problems.current) == MAX_PROBLEMS


def test_each_repair_is_returned_once():
    problems = Problems()
    problems.repaired("Renewed", "The certificate was renewed.")
    assert problems.take_repairs() == (Repair(reason="Renewed", message="The certificate was renewed."),)
    assert problems.take_repairs() == ()
