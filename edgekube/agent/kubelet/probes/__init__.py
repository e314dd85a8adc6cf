"""Run the startup, readiness and liveness probes of containers.

Start with `prober`, which schedules the probes. `check` runs a single probe, and `state` turns consecutive
results into a verdict, which is reported to the pod's worker.
"""
