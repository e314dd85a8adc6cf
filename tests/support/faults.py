"""Injects an unexpected exception that only one object causes."""

import inspect


def fail_for_bad_object(monkeypatch, owner, name):
    """Make a function raise OverflowError whenever an argument is an object or a key with the name "bad"."""
    original = getattr(owner, name)

    def check(arguments):
        for argument in arguments:
            obj = getattr(argument, "pod", argument)
            if getattr(getattr(obj, "metadata", obj), "name", "") == "bad":
                raise OverflowError("confidential")

    def failing(*arguments, **options):
        check(arguments)
        return original(*arguments, **options)

    async def failing_async(*arguments, **options):
        return await failing(*arguments, **options)

    monkeypatch.setattr(owner, name, failing_async if inspect.iscoroutinefunction(original) else failing)
