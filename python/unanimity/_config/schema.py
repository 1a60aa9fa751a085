"""The table of keys as a JSON schema (draft 2020-12), for editors and other validators.

Constraints between keys are checked only in `rules`. Invariant: wherever a value may refer to an
environment variable, the schema accepts such a reference.
"""

from __future__ import annotations

import json
from typing import Any

from . import ROOT
from .keys import KEYS, Key, Kind
from .values import BOOLEANS, NUMBER

_REFERENCE = r"\$\{"
_TEXT = {"type": ["string", "number"], "minLength": 1}


def json_schema() -> dict[str, Any]:
    """Return the schema of a configuration file."""
    root = _section()
    for key in KEYS.values():
        *sections, name = key.path.split(".")
        properties = root["properties"]
        for section in sections:
            properties = properties.setdefault(section, _section())["properties"]
        properties[name] = _of_key(key)
        if key.takes_file:
            about = f"The path of a file that contains the value of `{key.path}`."
            properties[f"{name}_file"] = {**_TEXT, "description": about}
    whole = {
        **_section(),
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "unanimity",
        "properties": {ROOT: root},
        "additionalProperties": True,
        "required": [ROOT],
    }
    # A sorted deep copy, so that callers cannot modify this module's constants.
    schema: dict[str, Any] = json.loads(json.dumps(whole, sort_keys=True))
    return schema


def _section() -> dict[str, Any]:
    return {"type": "object", "properties": {}, "additionalProperties": False}


def _of_key(key: Key) -> dict[str, Any]:
    schema = {**_of_kind(key.kind), "description": key.about}
    if key.default is not None:
        schema["default"] = key.default
    if key.kind.secrecy is not None:
        schema["writeOnly"] = True
    return schema


def _of_kind(kind: Kind) -> dict[str, Any]:
    if kind.words:
        return {"anyOf": [{"enum": kind.words}, {"type": "string", "pattern": _REFERENCE}]}
    if kind.type == "string":
        return _TEXT
    if kind.type == "array":
        return {"type": "array", "items": _TEXT}
    types = [kind.type, "string", "null"] if kind.takes_null else [kind.type, "string"]
    spelled = "|".join(BOOLEANS) if kind.type == "boolean" else NUMBER
    schema: dict[str, Any] = {"type": types, "pattern": f"{_REFERENCE}|^({spelled})$"}
    if kind.type != "boolean":
        number = int if kind.type == "integer" else float
        schema.update(minimum=number(kind.least), maximum=number(kind.greatest))
    return schema
