"""Reads the configuration sources, and maps their entries to keys.

Later sources take precedence: defaults, then the file or the mapping, then the environment, then
arguments. Invariants: all problems are reported together, each with its location; a key whose value
could not be read is marked invalid, so that no rule checks its default instead.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from difflib import get_close_matches
from typing import Any, NamedTuple

from .. import _engine
from .._base.log import warn_user
from .._base.paths import literal_path
from .._exceptions import ConfigError
from . import ROOT, ConfigProblem, ConfigSetting
from .keys import KEYS, PATH, PREFIX, Key
from .rules import Settings, rule_violations
from .values import InvalidValue, Node, Origin, masked, nearest, value_of

_MISINDENTED = "is indented with a no-break space (U+00A0)", "replace it with a space"
# A template writes a missing address as `null`. That would move the journal or the locks to their
# default place, so it is an error unless the setting that chooses the place is written too.
_ADDRESSES = {
    "database.connection_string": "journal",
    "lock_manager.zookeeper.connection_string": "lock_manager.backend",
}
_VARIABLES = {key.variable: key for key in KEYS.values()}


class _SourcedValue(NamedTuple):
    value: Any
    origin: Origin = Origin("default")
    # The file that contains the value, if the source named a file.
    through: str | None = None


class ConfigReader:
    """The state accumulated while reading the sources."""

    def __init__(self, environment: dict[str, str]) -> None:
        self._environment = environment
        self._given: dict[str, _SourcedValue] = {}
        self._invalid: set[str] = set()
        # The keys that a file leaves blank, each with its name there. A later source may set them.
        self._blank: dict[str, tuple[Origin, str]] = {}
        self._nulls: dict[str, Origin] = {}
        self._warnings: list[str] = []
        self._problems: list[tuple[Origin, ConfigProblem]] = []

    def _report(self, origin: Origin, path: str, message: str, hint: str) -> None:
        self._problems.append((origin, origin.problem(path, message, hint)))

    def read_file(self, path: str) -> None:
        origin = Origin("file", os.fsencode(path).decode(errors="replace"))
        root, problems = _engine.read_yaml(path, Node)
        for line, key, message, hint in problems:
            self._report(origin.at(line), key, message, hint)
        if root is not None:
            self.read_root(root, origin)

    def read_settings(self, settings: Iterable[ConfigSetting]) -> None:
        """Start from settings that have already been validated, and keep their origins."""
        for it in settings:
            if it.where != "default":
                self._given[it.key] = _SourcedValue(
                    it.value, Origin("file", it.where, it.line or 0), it.through
                )

    def read_root(self, root: Node, origin: Origin) -> None:
        """Read the entire tree of a source, with or without the top-level `ROOT` key."""
        if not isinstance(root.value, dict):
            hint = f"start with {ROOT}: and put the sections below it"
            self._report(origin.at(root.line), "", f"is {root.description}, not a section", hint)
            return
        if ROOT not in root.value:
            self._read_section("", root, origin)
            return
        # The other sections are the application's.
        for name, node in root.value.items():
            at = origin.at(node.line)
            # Sections with anchors have names such as `x-coordination-service`.
            is_derived = ROOT in name or name.startswith("x-")
            is_misspelled = not is_derived and get_close_matches(name, [ROOT], cutoff=0.9)
            if _is_misindented(name):
                self._report(at, name.strip(), *_MISINDENTED)
            elif is_misspelled or name in _children_of(""):
                self._warnings.append(
                    f"{at.place}: {name} is outside {ROOT}, so it is ignored; if it is meant for "
                    f"unanimity, move it below {ROOT}"
                )
        self._read_section("", root.value[ROOT], origin)

    def _read_section(self, section: str, node: Node, origin: Origin) -> None:
        if isinstance(node.value, dict):
            for name, inner in node.value.items():
                self._read_entry(section, name, inner, origin.at(inner.line))
        elif node.value is not None:
            message = f"is {node.description}, not a section"
            hint = f"valid keys are {', '.join(_children_of(section))}"
            self._report(origin.at(node.line), section or ROOT, message, hint)

    def _read_entry(self, section: str, name: str, node: Node, origin: Origin) -> None:
        path = f"{section}.{name}" if section else name
        if path in KEYS:
            self._read_value(KEYS[path], node, origin)
        elif (key := KEYS.get(path.removesuffix("_file"))) and key.takes_file:
            self._read_value_file(key, node, origin)
        elif path and _children_of(path):
            self._read_section(path, node, origin)
        elif _is_misindented(name):
            self._report(origin, name.strip(), *_MISINDENTED)
        elif ":" in name:
            # What follows the colon may be a secret.
            self._report(origin, path.partition(":")[0], "has no space after its colon", "add one")
        else:
            self._report(origin, path, "is unknown", _suggestion(section, name))

    def read_environment(self) -> None:
        """Read the environment variables of all keys. An empty variable counts as unset.

        A variable whose name resembles a setting's is reported as a typo. Other variables with the
        prefix are ignored, because container platforms define such variables for services.
        """
        for variable, text in sorted(self._environment.items()):
            if not (variable.startswith(PREFIX) and text):
                continue
            origin, node = Origin("environment", variable), Node(text, text=text)
            if key := _VARIABLES.get(variable):
                if key.kind.type == "array":
                    items = (item.strip() for item in text.split(","))
                    node = Node([Node(item, text=item) for item in items if item])
                self._read_value(key, node, origin)
            elif (key := _VARIABLES.get(variable.removesuffix("_FILE"))) and key.takes_file:
                self._read_value_file(key, node, origin)
            elif meant := _similar_variable(variable):
                self._report(origin, "", "does not match any setting", f"did you mean {meant}?")

    def _read_value(self, key: Key, node: Node, origin: Origin, through: str | None = None) -> None:
        try:
            value = value_of(key, node, self._variables_for(origin))
        except InvalidValue as wrong:
            self._report(origin, key.path, *wrong.args)
            self._invalid.add(key.path)
            return
        # An empty value is equivalent to omitting the key, unless the key accepts `null`.
        if value is not None or key.kind.takes_null:
            self._given[key.path] = _SourcedValue(value, origin, through)
            self._invalid.discard(key.path)
        elif key.kind.is_strict and node.spelling == "":
            self._blank[key.path] = origin, key.path
        elif node.spelling is not None:
            self._nulls[key.path] = origin

    def _variables_for(self, origin: Origin) -> dict[str, str] | None:
        # An argument is a value of the program, in which `${` has no meaning.
        return None if origin.source == "argument" else self._environment

    def _read_value_file(self, key: Key, node: Node, origin: Origin) -> None:
        """Read the value of a key from the file that `node` names."""
        path = f"{key.path}_file"
        try:
            name = _file_name(node, self._variables_for(origin))
            if name is None:
                if node.spelling == "":
                    self._blank[key.path] = origin, path
                return
            given = self._given.get(key.path)
            if given and given.through is None and given.origin.source == origin.source:
                self._report(
                    origin, path, f"cannot be used together with {key.path}", "set only one of them"
                )
            text = _read_secret_file(name, is_written=node.text is None and name == node.value)
        except InvalidValue as wrong:
            self._report(origin, path, *wrong.args)
            self._invalid.add(key.path)
            return
        self._read_value(key, Node(text, text=text), origin, through=literal_path(name))

    def _is_needed(self, origin: Origin, path: str, optional: Collection[str]) -> bool:
        """Whether a problem matters to a program that does without the `optional` keys."""
        path = path.removeprefix(f"{ROOT}.")
        given = self._given.get(path.removesuffix("_file"))
        is_overridden = given is not None and given.origin.source == "argument"
        return origin.source == "argument" or not (
            is_overridden or path.partition(".")[0] in optional
        )

    def finish(self, optional: Collection[str] = ()) -> tuple[ConfigSetting, ...]:
        """Return one setting per key, in table order. Raises ConfigError with all problems."""
        written = self._given.keys() | self._nulls.keys()
        for path, chooser in _ADDRESSES.items():
            if path in self._nulls and chooser not in written:
                self._blank[path] = self._nulls[path], path
        for path, (origin, name) in self._blank.items():
            if path not in self._given and path not in self._invalid:
                self._report(origin, name, "is blank", "set it, or remove it")
                self._invalid.add(path)
        found = {
            path: self._given.get(path) or _SourcedValue(key.default) for path, key in KEYS.items()
        }
        valid = {path: given.value for path, given in found.items() if path not in self._invalid}
        for path, message, hint in rule_violations(Settings(valid, self._given.keys())):
            self._report(found[path].origin, path, message, hint)
        if optional:
            self._problems = [
                (at, it) for at, it in self._problems if self._is_needed(at, it.key, optional)
            ]
        if self._problems:
            # Problems in the file come first, by line, followed by those of the other sources.
            self._problems.sort(key=lambda it: (it[0].source != "file", it[0].line))
            problems = tuple(problem for _, problem in self._problems)
            error = ConfigError("\n".join(map(str, problems)))
            error.problems = problems
            raise error
        for warning in self._warnings:
            warn_user(warning)
        return tuple(
            ConfigSetting(path, it, masked(KEYS[path].kind, it), at.where, at.line or None, through)
            for path, (it, at, through) in found.items()
        )


def _file_name(node: Node, environment: dict[str, str] | None) -> str | None:
    if isinstance(node.value, (dict, list)):
        raise InvalidValue("is not a string", "specify the path of a file")
    name: str | None = value_of(Key("", PATH, ""), node, environment)
    return name


def _read_secret_file(name: str, *, is_written: bool) -> str:
    try:
        return _engine.read_secret(name)
    except ValueError as error:
        hint = "specify the path of a small text file that this process can read"
        # By mistake, the name may be the secret itself.
        shown = _engine.quoted(name) if is_written else "a path"
        raise InvalidValue(f"is {shown}, {error}", hint) from None


def _is_misindented(name: str) -> bool:
    """Whether a setting was copied from a page that indents with characters that YAML keeps."""
    return name.startswith("\xa0") and any(name.strip() in path.split(".") for path in KEYS)


def _children_of(section: str) -> list[str]:
    """List the keys and subsections directly below a section; "" is the top level."""
    prefix = f"{section}." if section else ""
    inner = (path.removeprefix(prefix) for path in KEYS if path.startswith(prefix))
    return list(dict.fromkeys(path.partition(".")[0] for path in inner))


def _suggestion(section: str, name: str) -> str:
    known = _children_of(section)
    if meant := nearest(name, known):
        return f"did you mean {meant}?"
    if (plain := name.removesuffix("_file")) in known:
        return f"only secrets can be read from a separate file; set {plain} directly"
    elsewhere = [path for path in KEYS if path != name and path.rpartition(".")[2] == name]
    others = elsewhere or [other for other in known if other.startswith(f"{name}_")]
    return f"did you mean {others[0]}?" if others else f"valid keys are {', '.join(known)}"


def _similar_variable(variable: str) -> str | None:
    """Find the intended variable, given a misspelled name or a name without its section."""
    name = variable.removeprefix(PREFIX)
    if near := nearest(name, (known.removeprefix(PREFIX) for known in _VARIABLES)):
        return PREFIX + near
    return min((known for known in _VARIABLES if known.endswith(f"_{name}")), default=None)
