"""The schema that a collection object shares with its results, whose tables need the types of the fields."""

from dataclasses import dataclass, replace
from typing import Any

from ._caller import Caller
from ._errors import FlotillaError
from ._models import CollectionSpec
from ._runtime import run
from ._schema import spec_from_json


@dataclass
class SchemaCache:
    caller: Caller | None
    name: str
    spec: CollectionSpec | None

    def datetime_fields(self) -> list[str] | None:
        """Reads a missing schema with a blocking call. Returns `None` if that fails."""
        if self.caller and not self.spec:
            options = self.caller.options
            options = replace(options, timeout=min(options.timeout, options.attempt_timeout))
            with self.caller.transport.blocking() as transport:
                try:
                    response = run(Caller(transport, options).call("collections/get", {"name": self.name}))
                except FlotillaError:
                    return None
            self.spec = spec_from_json(response["collection"])
        return self.spec and [path for path, kind in self.spec.fields.items() if kind == "datetime"]

    def __reduce__(self) -> tuple[Any, ...]:
        # A client cannot be pickled.
        self.datetime_fields()
        return SchemaCache, (None, self.name, self.spec)
