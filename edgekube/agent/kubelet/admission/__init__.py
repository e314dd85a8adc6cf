"""Decides whether a pod that is bound to this node may start.

Start with `admitter`, which passes each new pod through the checks in `checks`. If a critical pod does not
fit, `preemption` selects other pods to terminate.
"""
