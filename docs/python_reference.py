"""Writes the API reference of the Python package into the given folder."""

import inspect
import sys
from pathlib import Path

import flotilla_db
import pdoc

# The blocking methods wrap those of the async classes. pdoc follows `__wrapped__`, and would show them as async.
for _, public_class in inspect.getmembers(flotilla_db, inspect.isclass):
    for _, method in inspect.getmembers(public_class, inspect.isfunction):
        if hasattr(method, "__wrapped__"):
            method.__signature__ = inspect.signature(method)
            del method.__wrapped__
# It would also show `@functools.wraps` above each of them.
pdoc.doc.Function.decorators = property(
    lambda function: ["@staticmethod"] if function.is_staticmethod else []
)

pdoc.render.configure(docformat="google", show_source=False)
pdoc.pdoc("flotilla_db", output_directory=Path(sys.argv[1]))
