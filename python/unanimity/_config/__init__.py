"""Reads and validates the configuration from YAML or a mapping.

`keys` is the table of settings, `reading` collects them from their sources, and `values` and
`rules` validate them. `_coordination.builders` builds a service's components from the result. The
engine parses YAML and detects secrets in strings. Invariants: all errors are reported together;
secrets never appear in a repr or an error, and appear in `to_mapping()` only on request.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .._exceptions import ConfigError, ConfigProblem
from .._views.viewed import Viewed

if TYPE_CHECKING:
    from .._views.model import View

__all__ = ["ConfigProblem", "ConfigSection", "ConfigSetting", "CoordinationConfig"]

# The top-level key of a file, which contains all sections.
ROOT = "coordination_service"


@dataclass(frozen=True)
class ConfigSetting:
    """One setting of a `CoordinationConfig`, with its value and where that value was set.

    Attributes:
        key: The setting's dotted name, such as "timeouts.prepare_phase_timeout_seconds".
        value: The setting's value. Secrets are not masked in it.
        shown: The setting's value with secrets masked, for display.
        where: Where the value was set: "default", "mapping", "argument", the path of the YAML file,
            or the name of an environment variable.
        line: The line of the YAML file that sets the value, or None if the value is not from that
            file.
        through: The path of the separate file from which a secret was read, for example if you set
            `secret_file` instead of `secret`. Otherwise None.

    Examples:
        >>> config = CoordinationConfig.from_mapping(
        ...     {"timeouts": {"prepare_phase_timeout_seconds": 5}}, environment={}
        ... )
        >>> setting = config.setting("timeouts.prepare_phase_timeout_seconds")
        >>> setting.shown, setting.where
        (5, 'mapping')
    """

    key: str
    value: Any
    shown: Any
    where: str
    line: int | None
    through: str | None

    @property
    def origin(self) -> str:
        """Where the value was set, as text for display, such as "config.yaml:12" or "default"."""
        origin = self.where if self.line is None else f"{self.where}:{self.line}"
        return origin if self.through is None else f"{origin}, in {self.through}"

    def __repr__(self) -> str:
        return f"ConfigSetting({self.key}={self.shown!r}, {self.origin})"


class ConfigSection:
    """A read-only section of the configuration, with its settings as attributes."""

    __slots__ = ("_shown", "_values")

    _values: dict[str, Any]
    _shown: dict[str, Any]

    def __init__(self, values: dict[str, Any], shown: dict[str, Any]) -> None:
        """Store the section's settings; nested dicts become subsections."""
        inner = {
            name: ConfigSection(value, shown[name]) if isinstance(value, dict) else value
            for name, value in values.items()
        }
        object.__setattr__(self, "_values", inner)
        object.__setattr__(self, "_shown", shown)

    def __getattr__(self, name: str) -> Any:
        try:
            return self._values[name]
        except KeyError:
            known = ", ".join(self._values)
            raise AttributeError(f"unknown setting {name!r}; valid settings are {known}") from None

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name} cannot be set: the configuration is read-only")

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"{name} cannot be deleted: the configuration is read-only")

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self._values})

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ConfigSection) and self._values == other._values

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._shown!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return ConfigSection, (_plain(self), self._shown)


class CoordinationConfig(ConfigSection, Viewed):
    """A validated configuration, with attributes such as `consensus.election_timeout_ms`.

    Create one with `from_yaml` or `from_mapping`. A value in your YAML file or mapping overrides
    the default. An environment variable, such as `UNANIMITY_CONSENSUS_ELECTION_TIMEOUT_MS`,
    overrides the file or mapping. A value that you pass in `arguments` overrides all of these.

    Examples:
        >>> config = CoordinationConfig.from_mapping(
        ...     {"timeouts": {"prepare_phase_timeout_seconds": 5}}, environment={}
        ... )
        >>> config.timeouts.prepare_phase_timeout_seconds
        5
        >>> service = CoordinationService({"stock": MemoryStore()}, config=config,
        ...                               journal="memory:")
    """

    __slots__ = ("_settings",)

    _settings: tuple[ConfigSetting, ...]

    def __init__(self, settings: tuple[ConfigSetting, ...]) -> None:
        """Wrap validated settings. Use `from_yaml` or `from_mapping` instead of calling this."""
        values: dict[str, Any] = {}
        shown: dict[str, Any] = {}
        for setting in settings:
            _put(values, setting.key, setting.value)
            _put(shown, setting.key, setting.shown)
        super().__init__(values, shown)
        object.__setattr__(self, "_settings", settings)

    @classmethod
    def from_yaml(
        cls,
        path: str | os.PathLike[str],
        *,
        environment: Mapping[str, str] | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> CoordinationConfig:
        """Read the configuration from a YAML file.

        `environment` defaults to `os.environ`. `arguments` is a mapping with the same structure as
        the file, and overrides all other sources. Raises ConfigError, which lists every problem.
        """
        if not isinstance(path, (str, os.PathLike)):
            raise TypeError(f"path must be a str or a path, got {type(path).__name__}")
        return cls(_read(os.fspath(path), None, environment, arguments))

    @classmethod
    def from_mapping(
        cls,
        mapping: Mapping[str, Any],
        *,
        environment: Mapping[str, str] | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> CoordinationConfig:
        """Read the configuration from a mapping with the same structure as the YAML file.

        You can nest the settings under a top-level key `coordination_service`, or put them directly
        in the mapping. For the other arguments, see `from_yaml`.
        """
        return cls(_read(None, mapping, environment, arguments))

    def to_mapping(self, *, masked: bool = True) -> dict[str, Any]:
        """Return all settings as a mapping that `from_mapping` accepts.

        Secrets are masked unless `masked=False`.
        """
        return {ROOT: deepcopy(self._shown) if masked else _plain(self)}

    @staticmethod
    def json_schema() -> dict[str, Any]:
        """Return the JSON schema of the configuration file, for editors and validators."""
        from .schema import json_schema

        return json_schema()

    def settings(self) -> tuple[ConfigSetting, ...]:
        """Return every setting as a `ConfigSetting`, which has its value and where it was set."""
        return self._settings

    def setting(self, key: str) -> ConfigSetting:
        """Return one setting by its dotted key, such as "performance.batch_size"."""
        for setting in self._settings:
            if setting.key == key:
                return setting
        raise KeyError(key)

    def _view(self) -> View:
        from .view import config_view

        return config_view(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return CoordinationConfig, (self._settings,)


def _read(
    path: str | None,
    mapping: object,
    environment: Mapping[str, str] | None,
    arguments: object,
    optional: Collection[str] = (),
    earlier: tuple[ConfigSetting, ...] = (),
) -> tuple[ConfigSetting, ...]:
    from .reading import ConfigReader
    from .values import Origin, tree_of

    variables = os.environ if environment is None else environment
    # Undecodable bytes become `?`, so they stay visible, and are reported as errors if the value is
    # used.
    readable = {
        name: value.encode("utf-8", "replace").decode() for name, value in variables.items()
    }
    given, overrides = _as_dict(mapping, "config"), _as_dict(arguments, "arguments")
    reader = ConfigReader(readable)
    reader.read_settings(earlier)
    if path is not None:
        reader.read_file(path)
    if given is not None:
        reader.read_root(tree_of(given, "config"), Origin("mapping"))
    reader.read_environment()
    if overrides is not None:
        reader.read_root(tree_of(overrides, "arguments"), Origin("argument"))
    return reader.finish(optional)


def _as_dict(given: object, what: str) -> dict[str, Any] | None:
    """Convert mappings to dicts, and paths to str."""
    if given is None:
        return None
    if not isinstance(given, Mapping):
        raise ConfigError(f"{what} must be a mapping, got {type(given).__name__}")
    if ROOT in given:
        # An application's own sections may hold any value.
        given = {str(name): given[name] if name == ROOT else None for name in given}
    return {name: _as_plain(value) for name, value in given.items()}


def _as_plain(value: object) -> Any:
    if isinstance(value, Mapping):
        return {name: _as_plain(inner) for name, inner in value.items()}
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _put(tree: dict[str, Any], key: str, value: Any) -> None:
    *sections, name = key.split(".")
    for section in sections:
        tree = tree.setdefault(section, {})
    tree[name] = value


def _plain(section: ConfigSection) -> dict[str, Any]:
    return {
        name: _plain(value) if isinstance(value, ConfigSection) else deepcopy(value)
        for name, value in section._values.items()
    }


def as_config(config: object) -> CoordinationConfig:
    """Convert a constructor's `config` argument. The environment is not applied to a mapping."""
    if isinstance(config, CoordinationConfig):
        return config
    return CoordinationConfig(_read(None, {} if config is None else config, {}, None))


def config_of(config: object, arguments: Mapping[str, Any]) -> CoordinationConfig:
    """Read the `config` argument of `from_config`, and apply its overrides."""
    if isinstance(config, CoordinationConfig):
        if not arguments:
            return config
        # The environment has already been applied.
        return CoordinationConfig(_read(None, None, {}, arguments, earlier=config.settings()))
    if isinstance(config, Mapping):
        return CoordinationConfig.from_mapping(config, arguments=arguments)
    if isinstance(config, (str, os.PathLike)):
        return CoordinationConfig.from_yaml(config, arguments=arguments)
    raise TypeError(
        "config must be the path of a YAML file, a mapping or a CoordinationConfig, got "
        f"{type(config).__name__}"
    )


def partial_config(
    path: str, arguments: Mapping[str, Any], optional: Collection[str]
) -> CoordinationConfig:
    """Read a file, ignoring problems with the `optional` top-level keys and overridden settings."""
    return CoordinationConfig(_read(path, None, None, arguments, optional))


# The settings that are passed to the engine, without their section names.
_ENGINE = (
    "timeouts.",
    "performance.",
    "recovery.",
    "retention.",
    "database.connection_pool.",
    "lock_manager.deadlock_detection.max_wait_time_seconds",
    "journal_values_max_bytes",
)


def settings_of(config: CoordinationConfig, *, only_given: bool) -> dict[str, Any]:
    """Return the engine's settings without section names. `only_given` omits defaults."""
    settings = {
        setting.key.rpartition(".")[2]: setting.value
        for setting in config.settings()
        if setting.key.startswith(_ENGINE) and (setting.where != "default" or not only_given)
    }
    if config.setting("retention.finished_days").where == "default":
        # The journal then has the age.
        settings.pop("finished_days", None)
    pool = (it for it in config.settings() if it.key.startswith("database.connection_pool."))
    if all(setting.where == "default" for setting in pool):
        # Hosted servers have few connections, so only a configured pool keeps spare ones.
        settings.pop("min_connections", None)
        settings.pop("idle_timeout_seconds", None)
    return settings
