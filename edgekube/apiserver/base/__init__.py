"""Types and interfaces that all layers of the API server share.

The package defines requests, responses, users, and the interfaces for authorization and admission. It also
decodes request bodies and negotiates the media type of responses. Read `request.py` first, then
`authorization.py` and `admission.py`.
"""
