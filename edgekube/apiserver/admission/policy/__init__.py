"""Admission policies that are written in CEL.

The `source` module compiles the stored policies and bindings. The `dispatcher` module, which is the one to
read first, selects those that match a request. Then `validating` runs ValidatingAdmissionPolicies (KEP-3488),
and `mutating` runs MutatingAdmissionPolicies (KEP-3962).
"""
