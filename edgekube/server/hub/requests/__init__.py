"""Answers the requests of nodes, such as those for tokens, certificates and the time.

Each request has a subject, which names the type of request. `router`, the module to read first, passes the
request to the handler of that subject and sends the reply. Each other module implements one handler.
"""
