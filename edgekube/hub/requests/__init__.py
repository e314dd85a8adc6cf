"""Answers the requests that nodes send to the hub, such as those for tokens, certificates and the time.

Each request has a subject. `router`, the module to read first, passes the request to the handler of that
subject and sends the reply. Each other module implements one handler.
"""
