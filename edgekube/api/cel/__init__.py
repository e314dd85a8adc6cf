"""CEL (Common Expression Language) with Kubernetes' extensions (Kubernetes docs, "CEL in Kubernetes").

`parser` turns an expression into a syntax tree. The static checks read that tree: `type_checker`,
`undeclared_variables`, `cost` for validation rules, and `value_size` for device selectors. `rewrite`
translates the same tree into source text for the CEL library, which never sees the original text.
`program` connects these steps and evaluates the result within a cost budget, so read it first.
"""

from edgekube.api.cel.program import Budget, CelError, CostExceeded, Program, compile_expression, compile_with
from edgekube.api.cel.validation_rules import check_rules, compiled_rules

__all__ = [
    "Budget",
    "CelError",
    "CostExceeded",
    "Program",
    "check_rules",
    "compile_expression",
    "compile_with",
    "compiled_rules",
]
