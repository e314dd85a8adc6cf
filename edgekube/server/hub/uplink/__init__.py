"""Receives the reports of nodes and writes them through the API.

`receiver`, the module to read first, decodes each message and passes it to a handler. The report writers keep
only the newest report about each object. After writing it, they confirm it to the node, which repeats every
report until it is confirmed.
"""
