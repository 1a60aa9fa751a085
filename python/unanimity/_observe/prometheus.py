"""A metrics collector for Prometheus, with counters, gauges and histograms.

It holds the program's own samples and those of the watched services. The latter are read from the
engine on demand, so counting costs nothing in Python. The HTTP server is in `metrics_server`, and
the engine defines the metric names. Invariants: the collector is thread-safe; each metric has one
type and one set of label names; if a watched service reports a metric, other samples with that name
are ignored; the number of label sets per metric is bounded.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Protocol

from .. import _engine
from .._base.forks import cached_property, reset_in_child
from .._base.log import logger
from .._base.module_names import keep_module_name
from .metric_families import (
    Buckets,
    Family,
    Labels,
    bounds,
    checked_labels,
    checked_name,
    lines_of,
    number,
)
from .metrics import IMetricsCollector

if TYPE_CHECKING:
    from .metrics_server import MetricsServer
    from .run_gauges import RunGauges

_logger = logger("unanimity.metrics")

_NAMES_MAX = 1_000
_OTHER = "_other"
_HISTOGRAM_SUFFIXES = ("_bucket", "_sum", "_count")
_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


def _engine_families() -> dict[str, Family]:
    return {
        name: Family(kind, text, tuple(bounds or ()), labels, across)
        for name, kind, text, labels, across, bounds in _engine.metric_table()
    }


class EngineMetrics:
    """The metrics of one service or node, which collectors can read even after it is closed."""

    def __init__(self, source: _engine.Coordinator | _engine.RaftNode | None = None) -> None:
        """There are no samples until the source is set."""
        self.source = source
        self._last: list[_engine._Sample] = []
        self.is_closed = False

    @cached_property
    def _runs(self) -> RunGauges:
        from .run_gauges import RunGauges

        return RunGauges()

    def read(self) -> list[_engine._Sample]:
        """Return all current samples."""
        source = self.source
        if isinstance(source, _engine.Coordinator):
            return [*source.numbers(), *self._runs.read(source)]
        return self._last if source is None else source.numbers()

    def close(self) -> None:
        """Keep the counters and histograms, and drop the gauges."""
        if self.source is not None:
            kinds = {name: family.kind for name, family in _engine_families().items()}
            last = self.source.numbers()
            self._last = [sample for sample in last if kinds[sample[0]] != "gauge"]
            self.source = None
        self.is_closed = True


class Measured(Protocol):
    """A `CoordinationService` or a `RaftConsensusService`."""

    _engine_metrics: EngineMetrics


class PrometheusMetrics(IMetricsCollector):
    """Collects metrics in memory. `render()` and `serve()` expose them to Prometheus.

    A service that is created without a collector has one of these as `service.metrics`. If several
    services share a collector, their counts are summed. Your program can also add its own metrics.

    Each metric can have up to `max_label_sets` different combinations of label values. Any further
    combinations are counted together in one series, in which every label has the value "_other".

    Examples:
        >>> metrics = PrometheusMetrics()
        >>> metrics.increment_counter("orders_total", labels={"shop": "north"})
        >>> print(metrics.render())
        # TYPE orders_total counter
        orders_total{shop="north"} 1
    """

    def __init__(self, *, max_label_sets: int = 1_000) -> None:
        """Create an empty collector."""
        if isinstance(max_label_sets, bool) or not isinstance(max_label_sets, int):
            raise TypeError(f"max_label_sets must be an int, got {type(max_label_sets).__name__}")
        if max_label_sets < 1:
            raise ValueError(f"max_label_sets must be at least 1, got {max_label_sets}")
        self._max_label_sets = max_label_sets
        self._lock = threading.Lock()
        self._families: dict[str, Family] = {}
        self._watched: list[EngineMetrics] = []
        # The totals from closed services.
        self._closed_totals: dict[str, Family] = {}
        _all.add(self)

    # ---- recording --------------------------------------------------------------------------

    def increment_counter(
        self, name: str, value: float = 1, labels: Mapping[str, str] | None = None
    ) -> None:
        """Add `value` to the counter metric called `name`.

        Raises ValueError if the name, a label or the value is invalid, or if the name is already
        used with a different type or different labels. Raises TypeError if an argument has the
        wrong type.
        """
        amount = number(name, value)
        if not 0 <= amount < math.inf:
            raise ValueError(
                f"{name}: a counter increment must be finite and non-negative, got {value!r}"
            )
        with self._lock:
            samples, key = self._samples_of(name, "counter", labels)
            known = samples.get(key, 0.0)
            assert isinstance(known, (int, float))
            samples[key] = known + amount

    def set_gauge(self, name: str, value: float, labels: Mapping[str, str] | None = None) -> None:
        """Set the gauge `name` to `value`. A gauge is a metric that can go up and down.

        Raises the same errors as `increment_counter`.
        """
        amount = number(name, value)
        with self._lock:
            samples, key = self._samples_of(name, "gauge", labels)
            samples[key] = amount

    def record_histogram(
        self, name: str, value: float, labels: Mapping[str, str] | None = None
    ) -> None:
        """Add one value to a histogram. If the value is a duration, give it in seconds.

        Raises the same errors as `increment_counter`.
        """
        amount = number(name, value)
        if not math.isfinite(amount):
            raise ValueError(f"{name}: an observation must be a finite number, got {value!r}")
        with self._lock:
            samples, key = self._samples_of(name, "histogram", labels)
            limits = self._families[name].bounds
            buckets = samples.get(key)
            if not isinstance(buckets, Buckets):
                buckets = samples[key] = Buckets([0] * (len(limits) + 1))
            buckets.counts[bisect_left(limits, amount)] += 1
            buckets.total += amount

    def describe(self, name: str, help: str, *, buckets: Iterable[float] | None = None) -> None:
        """Set the description of the metric `name`, which Prometheus shows as its help text.

        For a histogram, `buckets` sets the upper bounds of its buckets. You must set them before
        you record its first value.
        """
        checked_name(name)
        if not isinstance(help, str):
            raise TypeError(f"help must be a str, got {type(help).__name__}")
        given = None if buckets is None else bounds(name, buckets)
        with self._lock:
            family = self._families.get(name)
            if family is None:
                self._check_name_limit(name)
                family = self._families[name] = Family("", bounds=given or _BUCKETS)
            elif given is not None and family.samples:
                raise ValueError(
                    f"{name} already has samples; set its buckets before its first use"
                )
            elif given is not None:
                family.bounds = given
            family.help = help

    def _samples_of(
        self, name: str, kind: str, labels: Mapping[str, str] | None
    ) -> tuple[dict[Labels, float | Buckets], Labels]:
        """Validate a name and labels, and return the samples and key. The lock must be held."""
        key = checked_labels(name, labels, kind)
        family = self._families.get(name)
        if family is None:
            checked_name(name)
            self._check_name_limit(name)
            # Reuse the engine's description if it has one.
            known = _engine_families().get(name, Family(""))
            family = self._families[name] = Family("", known.help, known.bounds or _BUCKETS)
        if not family.kind:
            self._check_name_conflict(name, kind)
            family.kind = kind
        elif family.kind != kind:
            raise ValueError(f"{name} is already a {family.kind}, so it cannot be used as a {kind}")
        names = tuple(label for label, _ in key)
        if family.label_names is None:
            family.label_names = names
        elif family.label_names != names:
            raise ValueError(
                f"{name} has the labels {list(family.label_names)}, but this call passed "
                f"{list(names)}"
            )
        if key not in family.samples and len(family.samples) >= self._max_label_sets and key:
            if not family.is_full:
                family.is_full = True
                _logger.warning(
                    "%s has reached %d sets of label values; further ones are aggregated as %r",
                    name,
                    self._max_label_sets,
                    _OTHER,
                )
            key = tuple((label, _OTHER) for label in names)
        return family.samples, key

    def _check_name_limit(self, name: str) -> None:
        if len(self._families) >= _NAMES_MAX:
            raise ValueError(
                f"{name}: the limit of {_NAMES_MAX} metric names has been reached; use labels "
                "instead"
            )

    def _check_name_conflict(self, name: str, kind: str) -> None:
        """Reject a name that would collide with a histogram's `_bucket`, `_sum` or `_count`."""
        own = [name + end for end in _HISTOGRAM_SUFFIXES] if kind == "histogram" else []
        stems = [name[: -len(end)] for end in _HISTOGRAM_SUFFIXES if name.endswith(end)]
        clash = [other for other in own if other in self._families]
        clash += [it for it in stems if self._families.get(it, Family("")).kind == "histogram"]
        if clash:
            raise ValueError(f"{name} conflicts with {clash[0]}; rename one of them")

    # ---- output -----------------------------------------------------------------------------

    def watch(self, service: Measured) -> None:
        """Add a service's metrics to the output of `render` and `serve`.

        This works even if the service was created with a different `metrics_collector`.

        To include the metrics of a cluster node that no service uses, pass its
        `RaftConsensusService`.
        """
        numbers = getattr(service, "_engine_metrics", None)
        if not isinstance(numbers, EngineMetrics):
            raise TypeError(
                "service must be a CoordinationService or a RaftConsensusService, got "
                f"{type(service).__name__}"
            )
        self._watch(numbers)

    def _watch(self, numbers: EngineMetrics) -> None:
        with self._lock:
            if numbers not in self._watched:
                self._watched.append(numbers)

    def render(self) -> str:
        """Return all metrics in the Prometheus text format (version 0.0.4), sorted by name.

        This method is thread-safe.
        """
        with self._lock:
            watched = list(self._watched)
        # Read without holding the lock, because an engine can be slow to respond.
        read = [(numbers, numbers.is_closed, numbers.read()) for numbers in watched]
        with self._lock:
            families = self._collect_services(read)
            own = {name: it for name, it in self._families.items() if it.kind and it.samples}
            lines = [
                line
                for name, family in sorted({**own, **families}.items())
                for line in lines_of(name, family)
            ]
        return "\n".join([*lines, ""])

    def _collect_services(
        self, read: list[tuple[EngineMetrics, bool, list[_engine._Sample]]]
    ) -> dict[str, Family]:
        """Merge the services' samples. A closed service is dropped, but its samples are kept."""
        if not read and not self._closed_totals:
            return {}
        for numbers, is_closed, samples in read:
            if is_closed and numbers in self._watched:
                self._watched.remove(numbers)
                self._closed_totals = self._closed_totals or _engine_families()
                _merge_samples(self._closed_totals, samples)
        families = _engine_families()
        for name, kept in self._closed_totals.items():
            for labels, value in kept.samples.items():
                families[name].take(labels, value)
        for _, is_closed, samples in read:
            if not is_closed:
                _merge_samples(families, samples)
        return {name: family for name, family in families.items() if family.samples}

    def serve(self, host: str = "127.0.0.1", port: int = 9464) -> MetricsServer:
        """Serve the metrics at http://host:port/metrics from a background thread.

        Pass `port=0` to pick a free port, which the returned server reports as `port`. Raises
        ConfigError if the address cannot be bound.
        """
        from .metrics_server import MetricsServer

        return MetricsServer(self.render, host, port)

    def __repr__(self) -> str:
        with self._lock:
            return f"PrometheusMetrics({len(self._families)} names, {len(self._watched)} services)"


def _reset_lock(metrics: PrometheusMetrics) -> None:
    # A lock that another thread holds during a fork would stay locked in the child.
    metrics._lock = threading.Lock()


_all = reset_in_child(_reset_lock)


def reads_engine(collector: object) -> bool:
    """Whether a collector reads from the engine directly, so the service need not call it."""
    methods = ("increment_counter", "record_histogram", "render")
    own = type(collector)
    return isinstance(collector, PrometheusMetrics) and all(
        getattr(own, name) is getattr(PrometheusMetrics, name) for name in methods
    )


def _merge_samples(families: dict[str, Family], samples: list[_engine._Sample]) -> None:
    for name, values, value in samples:
        family = families[name]
        labels = tuple(zip(family.label_names or (), values, strict=True))
        family.take(labels, Buckets(*value) if isinstance(value, tuple) else value)


keep_module_name(__name__)
