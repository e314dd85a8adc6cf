"""Compiles CEL expressions and evaluates them within a work budget."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeVar

from edgekube.api.cel.evaluator import SPECIAL_FUNCTIONS, Evaluator, Functions
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.cel.metering import REGEX_FUNCTIONS
from edgekube.api.cel.parser import CelSyntaxError, Node, parse
from edgekube.api.cel.undeclared_variables import free_variables
from edgekube.api.cel.values import CelError, measure
from edgekube.lib.regex.search import load_re2
from edgekube.lib.work_budget import BudgetExceeded, WorkBudget

T = TypeVar("T")
LONG_EXPRESSION_LENGTH = 1024
"""Expressions with more characters than this use a separate, smaller cache."""
AUTHORIZER_FUNCTIONS = (
    *("group", "resource", "subresource", "namespace", "name", "path", "serviceAccount", "check"),
    *("allowed", "reason", "errored", "error", "fieldSelector", "labelSelector"),
)
"""The functions of Kubernetes' authorizer. The caller supplies them if it has an authorizer."""
KNOWN_FUNCTIONS = frozenset({*FUNCTIONS, *SPECIAL_FUNCTIONS, *AUTHORIZER_FUNCTIONS})
MAX_MESSAGE_LENGTH = 5 * 1024
"""The limit for the result of a messageExpression, as in Kubernetes."""
BUDGET_EXCEEDED = (
    "validation failed due to running out of cost budget, no further validation rules will be run"
)


class CostExceeded(CelError):
    """A CEL expression needs more steps, CPU time or memory than remain in its budget."""


@dataclass(frozen=True, slots=True)
class Program:
    """A compiled CEL expression."""

    text: str
    variables: frozenset[str]
    """The variables that the expression requires from its caller."""
    _tree: Node

    def evaluate(
        self,
        variables: Mapping[str, Any],
        functions: Functions | None = None,
        *,
        budget: WorkBudget | None = None,
    ) -> Any:
        """Evaluate the expression and return its value, which may share parts with the variables.

        Args:
            variables: The value of each variable, by name.
            functions: Additional functions that the expression may call, by name.
            budget: The limit to charge, also for the size of the result. None means a new default budget.

        Raises:
            CostExceeded: The expression exceeds the budget.
            CelError: The evaluation fails for another reason.
        """
        limit = budget or WorkBudget()

        def work() -> Any:
            value = Evaluator(limit, functions or {}).value(self._tree, variables)
            limit.allocate(measure(value, limit))
            return value

        return _run(work, limit)

    def holds(
        self,
        variables: Mapping[str, Any],
        functions: Functions | None = None,
        *,
        budget: WorkBudget | None = None,
    ) -> bool:
        """Evaluate a Boolean expression. The arguments are the same as for `evaluate`.

        Raises:
            CelError: The evaluation fails, or the result is not a bool.
        """
        limit = budget or WorkBudget()
        return _run(lambda: Evaluator(limit, functions or {}).condition(self._tree, variables), limit)


def _run(work: Callable[[], T], budget: WorkBudget) -> T:
    if budget.is_exhausted:
        raise CostExceeded(BUDGET_EXCEEDED)
    try:
        with budget:
            return work()
    except BudgetExceeded as error:
        raise CostExceeded(f"operation cancelled: actual cost limit exceeded, because {error}") from error
    except RecursionError as error:
        raise CelError("a value is nested too deeply") from error


def is_usable_message(value: Any) -> bool:
    """Return whether the result of a messageExpression can replace the fixed message."""
    return isinstance(value, str) and len(value) <= MAX_MESSAGE_LENGTH and bool(value.strip())


def compile_with(text: str, known: Collection[str]) -> Program:
    """Compile an expression that may use only the variables in `known`.

    Raises:
        CelError: The expression is invalid, or uses a variable that is not in `known`.
    """
    program = compile_expression(text)
    _reject_undeclared(program.variables.difference(known))
    return program


def compile_expression(text: str) -> Program:
    """Compile a CEL expression, or return the cached result of compiling the same text.

    Raises:
        CelError: The expression is invalid. For a syntax error, the message shows the position.
    """
    return _compile_long(text) if len(text) > LONG_EXPRESSION_LENGTH else _compile_short(text)


def _compile(text: str) -> Program:
    if not text.strip():
        raise CelError("expression is empty")
    try:
        tree = parse(text)
    except CelSyntaxError as error:
        raise CelError(f"compilation failed: {error}") from error
    # The parser has already recognized operators and namespaced functions. Their names are not identifiers.
    called = {
        node.name for node in tree.walk() if node.kind in {"call", "method"} and node.name.isidentifier()
    }
    _reject_undeclared(called - KNOWN_FUNCTIONS)
    if not called.isdisjoint(REGEX_FUNCTIONS):
        load_re2()  # The import must not count against the budget of the first evaluation.
    return Program(text, frozenset(free_variables(tree)), tree)


def _reject_undeclared(names: Collection[str]) -> None:
    if names:
        raise CelError(f"compilation failed: undeclared reference to '{min(names)}' (in container '')")


_compile_short = lru_cache(maxsize=128)(_compile)
_compile_long = lru_cache(maxsize=20)(_compile)
