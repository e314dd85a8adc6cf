"""Validation rules that several kinds share, such as those for metadata, selectors and resources.

The rules for individual kinds call these functions with a part of the object and its field path. Read
`metadata` first, because it applies to every object.
"""
