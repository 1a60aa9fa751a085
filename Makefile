# Commands for people and for CI; `make help` lists them. The gate is .ci/run.
# Python packages are installed under target/, and missing Debian packages by .ci/install.

# The first usable interpreter. A distribution's is optimized, unlike a default build from source.
PYTHON ?= $(shell for name in /usr/bin/python3.11 python3.11 python3; do \
	$$name -c 'import ensurepip, sys; raise SystemExit(sys.version_info < (3, 10))' 2>/dev/null \
	&& { command -v $$name; break; }; done)
VENV := $(CURDIR)/target/venv
BENCH_VENV := $(CURDIR)/target/bench-venv
PEERS_VENV := $(CURDIR)/target/bench-peers-venv
AGENTS_VENV := $(CURDIR)/target/agents-venv
CLIENTS_VENV := $(CURDIR)/target/clients-venv
NEWEST_VENV := $(CURDIR)/target/newest-venv
EXAMPLE_VENV := $(CURDIR)/target/example-venv
SITE_VENV := $(CURDIR)/target/site-venv
PACKAGING := $(CURDIR)/target/packaging-venv
PEERS_NPM := $(CURDIR)/target/bench-peers-npm
BIN := $(VENV)/bin
export PYO3_PYTHON := $(BIN)/python
export VIRTUAL_ENV := $(VENV)
# Tests and benchmarks start thousands of interpreters: each would compile every module anew.
unexport PYTHONDONTWRITEBYTECODE
TARGET := $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
# Clippy sees what maturin sees: else each of them builds pyo3 anew after the other.
AS_MATURIN = PYTHON_SYS_EXECUTABLE=$(BIN)/python PYO3_BUILD_EXTENSION_MODULE=1 \
	PYO3_CONFIG_FILE=$$(ls $(TARGET)/maturin/pyo3-config-*.txt | head -n 1) \
	PYO3_ENVIRONMENT_SIGNATURE=$$($(BIN)/python -c 'import platform, sys; print("cpython-%d.%d-%s" % \
	(*sys.version_info[:2], platform.architecture()[0]))')

RELEASE ?=
# The number of test processes. Many tests wait for servers and timers, so it exceeds two cores.
JOBS ?= $(if $(UNANIMITY_TEST_LONG),4,5)
# The long suite rotates its share of crash points, servers and platforms daily. ALL=1 runs them all.
ALL ?=
ROTATION := $(or $(ROTATION),$(shell echo $$(($$(date +%s) / 86400))))
PLATFORMS := newest windows free-threaded
PARTS ?= python rust released upgrade faults+torture browsers clients \
	servers+$(if $(ALL),$(PLATFORMS),$(word $(shell echo $$(($(ROTATION) % 3 + 1))),$(PLATFORMS)))
SEED ?=
SEEDS ?=
FOLDER ?= docs
NOTES ?= examples/notes
TEST_BUILD := OUTER_RUSTC_WRAPPER="$(RUSTC_WRAPPER)" RUSTC_WRAPPER=$(CURDIR)/.ci/rustc \
	cargo nextest run --cargo-profile dev
NEXTEST := $(TEST_BUILD) --no-fail-fast
# Every crate except the bindings, with all servers as in the wheel, so that they share one build.
ENGINE := --workspace --exclude unanimity-python --all-features
PYTHON_SOURCES := python/unanimity tests/python tests/mutants examples benches website packaging
DISTRIBUTION := loadfile
PYTEST_OPTIONS = -q -n $(JOBS) --dist $(DISTRIBUTION) --no-loadscope-reorder --durations=15
GATE_OPTIONS = -q --jobs=$(JOBS) --durations=15
STAGES = MAKE="$(MAKE)" .ci/stages
# Under this Linux policy, a thread that wakes up does not preempt a running one, which saves a
# quarter of the context switches. The long suite keeps the default policy.
BATCH = $(shell chrt --batch 0 echo chrt --batch 0 env 2>/dev/null)

.PHONY: help test test-integrations build-tests build-rust-tests build-python-tests
.PHONY: build-python-integrations try lint lint-rust lint-python check-types test-rust
.PHONY: integrations-rust test-python integrations-python fix quick python wheel demo demo-build
.PHONY: example

help:
	@sed -n 's/^# make /make /p' Makefile
	@echo "More: make help-long, help-benchmarks, help-packaging, help-docs"

help-%:
	@sed -n 's/^# make /make /p' make/$*.mk

GATE_STAGES = NEXTEST_TEST_THREADS=$$((($(JOBS) + 2) / 3)) NEXTEST_STATUS_LEVEL=slow $(BATCH) $(STAGES)

# make test             installs what is missing, builds, and runs the tests, with PostgreSQL and ZooKeeper
test:
	.ci/install test
	$(MAKE) build-tests
	@$(GATE_STAGES) test-python+test-rust

# make test-integrations  the same for MySQL, Redis, NATS, S3, PgBouncer and the frameworks, on the same build
test-integrations:
	.ci/install gate
	$(MAKE) python $(VENV)/dev-ready
	$(MAKE) --jobs=2 --no-print-directory build-rust-tests build-python-integrations
	@$(GATE_STAGES) integrations-python+integrations-rust

# Everything that compiles, so that the times of the stages are those of the tests.
# The compiler uses only one core for much of its time, which leaves the other to Python.
build-tests: python
	$(MAKE) --jobs=2 --no-print-directory build-rust-tests build-python-tests

build-rust-tests:
	$(TEST_BUILD) $(ENGINE) --no-run

# Collecting the tests once writes the bytecode that each test process would otherwise compile.
# Errors of the collection are reported when the tests run.
build-python-tests:
	-$(BIN)/pytest -q --collect-only --integrations=without >/dev/null

# The same for the large packages that tests import after the collection.
build-python-integrations:
	$(BIN)/python -c 'import agents, moto.s3.urls, moto.server'

# make try              rebuilds the package if Rust has changed, and runs TESTS="tests/python/locks -k lease"
# With INTEGRATIONS=1, it includes the tests of `make test-integrations`.
try: python $(if $(INTEGRATIONS),$(VENV)/dev-ready)
	$(BIN)/pytest -q $(if $(INTEGRATIONS),,--integrations=without) \
		$(or $(TESTS),$(error name the tests, as in: make try TESTS=tests/python/locks))

# make lint             the formatters' checks, the linters and the type checks
lint: python $(VENV)/dev-ready
	@$(STAGES) lint-rust+lint-python+check-types

lint-rust:
	cargo fmt --all --check
	$(AS_MATURIN) cargo clippy --workspace --all-targets -- -D warnings
	# As `make demo` builds it.
	$(AS_MATURIN) cargo clippy --package unanimity-python --no-default-features -- -D warnings

lint-python:
	$(BIN)/ruff check $(PYTHON_SOURCES)
	$(BIN)/ruff format --check $(PYTHON_SOURCES)
	$(BIN)/lint-imports --no-cache

check-types:
	$(BIN)/mypy --strict python/unanimity
	MYPYPATH=benches:tests/python/support $(BIN)/mypy --strict --explicit-package-bases benches
	$(BIN)/python -m mypy.stubtest unanimity._engine --ignore-disjoint-bases

# Like the Python tests, these keep their files in memory if 8 GiB are free there.
IN_MEMORY = $(shell df -Pk /dev/shm 2>/dev/null | awk 'NR == 2 && $$4 >= 8 * 2^20 { print "TMPDIR=/dev/shm" }')
# By default, nextest starts a copy of itself before each test, which only benefits Ctrl-Z.
GATE_NEXTEST = $(IN_MEMORY) NEXTEST_DOUBLE_SPAWN=0 $(NEXTEST) $(ENGINE)
# A Rust test of an optional server has the server in its name.
RUST_INTEGRATIONS := test(/mysql|mariadb|nats|redis/)
test-rust:
	$(GATE_NEXTEST) -E 'not $(RUST_INTEGRATIONS)'

integrations-rust:
	$(GATE_NEXTEST) -E '$(RUST_INTEGRATIONS)'

test-python:
	$(BIN)/pytest $(GATE_OPTIONS) --integrations=without

integrations-python:
	$(BIN)/pytest $(GATE_OPTIONS) --integrations=only

# make fix              formats, and fixes what the linters can fix
fix: python $(VENV)/dev-ready
	$(AS_MATURIN) cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all
	$(BIN)/ruff check --fix $(PYTHON_SOURCES)
	$(BIN)/ruff format $(PYTHON_SOURCES)

# make quick            the tests of the pure core, which needs no driver
quick:
	$(NEXTEST) -p unanimity-core

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "no Python 3.10 or later found; install python3 and python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)

# All that a build needs.
$(BIN)/maturin: | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check "$$(grep '^maturin==' requirements/test.txt)"

# uv takes a tenth of pip's time, but does not know pip's settings, such as an index of one's own.
INSTALL = $(BIN)/uv pip install --quiet --python $(BIN)/python -r $< || \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -r $<
$(VENV)/ready: requirements/test.txt | $(BIN)/python
	@$(BIN)/python -c 'import sys; sys.exit("the development tools need Python 3.11 or later; delete target/venv and set PYTHON" if sys.version_info < (3, 11) else 0)'
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile "$$(grep '^uv==' $<)"
	$(INSTALL)
	touch $@

$(VENV)/browsers-ready: $(VENV)/dev-ready
$(VENV)/dev-ready $(VENV)/browsers-ready: $(VENV)/%-ready: requirements/%.txt $(VENV)/ready
	$(INSTALL)
	touch $@

# make python           the package, built and installed into target/venv; RELEASE=1 for the real speed
python: $(VENV)/ready
	$(BIN)/maturin develop --quiet $(if $(RELEASE),--release)

# make wheel            a wheel for this system, optimized for speed, into target/wheels
wheel: $(VENV)/ready
	$(BIN)/maturin build --quiet --release --interpreter $(BIN)/python --out $(CURDIR)/target/wheels

# make demo             builds the package as fast as can be and runs the demo on FOLDER (the project's docs by default)
demo: demo-build
	$(BIN)/unanimity demo $(FOLDER)

demo-build:
	.ci/install build
	$(MAKE) --no-print-directory $(BIN)/maturin
	$(BIN)/maturin develop --quiet --profile demo --no-default-features

$(EXAMPLE_VENV)/ready: requirements/example.txt | demo-build
	@$(BIN)/python -c 'import sys; sys.exit("the example needs Python 3.11 or later" if sys.version_info < (3, 11) else 0)'
	$(BIN)/python -m venv $(EXAMPLE_VENV)
	$(EXAMPLE_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile -r $<
	touch $@

# make example          builds the package and runs examples/reviewed_memory.py; NOTES=folder ingests your own files
example: demo-build $(EXAMPLE_VENV)/ready
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(EXAMPLE_VENV)/lib/python3*/site-packages/
	$(EXAMPLE_VENV)/bin/python examples/reviewed_memory.py "$(NOTES)"

include make/long.mk make/benchmarks.mk make/packaging.mk make/docs.mk
