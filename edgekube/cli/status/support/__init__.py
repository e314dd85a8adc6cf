"""Implement `edgekube status --support-bundle`, which writes one text file for a bug report.

Read the `bundle` module first. The `machine` and `cluster` modules add sections to the bundle, and name every
file, command and field that they include. The `text_filter` module removes possible secrets from text whose
content edgekube does not control, such as logs.
"""
