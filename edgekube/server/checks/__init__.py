"""Finds the lasting problems of API objects, other than those of nodes, pods and local volumes.

Every check derives its findings from the current state. A problem therefore ends with its cause, and returns
after a restart of the server. A Warning event never decides whether there is a problem, but it can supply the
message. The reference page "What status checks" names the check for each kind and each Warning event.

Read `all_checks` first.
"""
