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

.PHONY: help test try test-long test-costs lint lint-rust lint-python test-rust test-python
.PHONY: test-integrations integrations-rust integrations-python
.PHONY: build-tests build-rust-tests build-python-tests build-python-integrations check-types
.PHONY: long-rust long-python long-faults long-torture long-browsers long-clients long-newest long-upgrade long-servers
.PHONY: long-released long-windows long-free-threaded
.PHONY: fix quick python wheel demo demo-build example released bench bench-peers bench-docs bench-growth bench-counts
.PHONY: licences wheels try-wheel sdist check-systems workflows
.PHONY: mutants simulate simulate-cluster scenarios docs audit site site-serve

help:
	@grep -E '^# +make ' Makefile | sed 's/^# *//'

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

# make test-long        full matrices, fresh seeds, soak tests, browsers and more servers; PARTS="rust faults" selects, ALL=1 for a release
test-long: export UNANIMITY_TEST_LONG := 1
test-long: export PYTEST_TIMEOUT := 1800
test-long: export UNANIMITY_TEST_ALL := $(ALL)
test-long: export ROTATION := $(ROTATION)
test-long:
	@echo "ROTATION=$(ROTATION)"
	.ci/install long
	$(MAKE) $(VENV)/dev-ready build-tests
	@$(STAGES) $(subst +,+long-,$(addprefix long-,$(PARTS)))

# make test-costs       the gate's tests, and the processor time of each Python file and Rust test
test-costs: export UNANIMITY_TEST_COSTS := $(TARGET)/test-costs.tsv
test-costs: $(VENV)/dev-ready build-tests
	rm -f $(UNANIMITY_TEST_COSTS)
	$(IN_MEMORY) $(BATCH) $(NEXTEST) $(ENGINE) --config "target.'cfg(unix)'.runner='$(CURDIR)/.ci/timed'"
	$(BATCH) $(BIN)/pytest $(GATE_OPTIONS)
	$(BIN)/python tests/python/support/costs.py $(UNANIMITY_TEST_COSTS)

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

# All of them, so that calling `support::seed` is enough for a test to get fresh seeds.
long-rust:
	$(NEXTEST) $(ENGINE) --profile long --ignore-default-filter

# These tests of the PostgreSQL store run again through PgBouncer.
POOLED := container_parameters differential expression_parameters generated_ids generated_statements \
	returned_rows statement_history
long-python long-clients: DISTRIBUTION := loadgroup
long-python:
	$(BIN)/pytest $(PYTEST_OPTIONS) $(if $(ALL),,--without-gate) --part=python
	UNANIMITY_TEST_POOLED=1 UNANIMITY_TEST_LONG=$(ALL) $(BIN)/pytest $(PYTEST_OPTIONS) --part=python \
		-k "not (mysql or sqlite)" $(POOLED:%=tests/python/stores/test_%.py)

long-browsers: $(VENV)/browsers-ready
	$(BIN)/pytest $(GATE_OPTIONS) --part=browsers

# Each of these keeps a core busy. SECONDS is how long each test injects faults.
long-faults long-torture:
	UNANIMITY_FAULT_SECONDS=$(or $(SECONDS),$(if $(ALL),60,30)) $(BIN)/pytest --part=$(@:long-%=%)

long-clients: $(CLIENTS_VENV)/ready $(AGENTS_VENV)/ready
	$(CLIENTS_VENV)/bin/pytest $(PYTEST_OPTIONS) --part=clients

# The newest releases of the libraries whose private names we use, even beyond the supported ones.
NEWEST := langgraph langgraph-checkpoint langchain-core pydantic-ai-slim 'psycopg[binary]' chromadb
# Chroma's tests read collections that these have filled.
NEWEST += langchain-chroma llama-index-vector-stores-chroma
# These two parts compare versions, so nightly they use the gate's sizes and seeds.
long-newest long-servers: export UNANIMITY_TEST_LONG := $(ALL)
long-newest: $(VENV)/ready
	$(PYTHON) -m venv --clear $(NEWEST_VENV)
	$(BIN)/uv pip install --quiet --python $(NEWEST_VENV)/bin/python -r requirements-dev.txt || \
		$(NEWEST_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r requirements-dev.txt
	$(NEWEST_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --upgrade $(NEWEST)
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(NEWEST_VENV)/lib/python3*/site-packages/
	$(NEWEST_VENV)/bin/pytest $(GATE_OPTIONS) --part=python tests/python/transactions/test_enlist*.py \
		$(addprefix tests/python/frameworks/test_,langgraph*.py pydantic_ai*.py private_names.py)
	$(NEWEST_VENV)/bin/pytest -q --part=clients -k chroma tests/python/stores

# The gate of the last release, against this build. TESTS="tests/python/locks -k block" selects.
long-released: $(VENV)/browsers-ready
	$(BIN)/python tests/python/support/released_tests.py --jobs=$(JOBS) $(or $(TESTS),tests/python/docs)

long-upgrade: released
	$(BIN)/pytest $(PYTEST_OPTIONS) --part=upgrade tests/python/journals/test_upgrade*.py

long-servers:
	$(BIN)/python tests/python/support/server_matrix.py --jobs=$(JOBS) $(TARGET)/servers

long-windows: $(PACKAGING)/ready $(VENV)/ready
	.ci/install windows
	$(FOR_PACKAGING) python packaging/wine.py

FREE_THREADED := $(CURDIR)/target/free-threaded/python
long-free-threaded:
	test -d $(FREE_THREADED) || micromamba create --quiet --yes --prefix $(FREE_THREADED) \
		--override-channels --channel conda-forge python-freethreading=3.14 pip
	env -u PYO3_PYTHON -u VIRTUAL_ENV MATURIN_PEP517_ARGS="--profile demo" \
		$(FREE_THREADED)/bin/python -m pip install --quiet . \
		$$(grep -E '^(pytest|hypothesis)' requirements-test.txt)
	$(FREE_THREADED)/bin/python -m pytest $(PYTEST_OPTIONS) --part=python \
		-k "not postgres" $$(cat tests/python/portable.txt)

# make fix              formats, and fixes what the linters can fix
fix: python $(VENV)/dev-ready
	$(AS_MATURIN) cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all
	$(BIN)/ruff check --fix $(PYTHON_SOURCES)
	$(BIN)/ruff format $(PYTHON_SOURCES)

# make released         installs 0.2.0, the last release and today's other one, or ALL=1; each takes minutes the first time
# Their wheels are built from the history, and cached outside of this folder for other clones.
RELEASES = $(or $(shell ROTATION=$(ROTATION) UNANIMITY_TEST_ALL=$(ALL) $(PYTHON) tests/python/support/released.py),\
	$(error cannot list the releases))
RELEASED_WHEELS ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/unanimity
released:
	$(MAKE) $(RELEASES:%=target/released/%/ready)

target/released/%/ready: | $(VENV)/ready
	@git cat-file -e $* || { echo "the history lacks release $*; run git fetch --unshallow"; exit 1; }
	test -n "$(wildcard $(RELEASED_WHEELS)/$*/*.whl)" || { mkdir -p $(@D)/source && \
		git archive $* | tar -x -m -C $(@D)/source && cd $(@D)/source && \
		CARGO_TARGET_DIR=$(CURDIR)/target/released/build $(BIN)/maturin build --quiet \
		--interpreter $(BIN)/python --out $(RELEASED_WHEELS)/$*; }
	$(PYTHON) -m venv $(@D)/venv
	$(@D)/venv/bin/python -m pip install --quiet --disable-pip-version-check $(RELEASED_WHEELS)/$*/*.whl
	touch $@

# make quick            the tests of the pure core, which needs no driver
quick:
	$(NEXTEST) -p unanimity-core

$(BIN)/python:
	@test -n "$(PYTHON)" || { echo "no Python 3.10 or later found; install python3 and python3-venv"; exit 1; }
	$(PYTHON) -m venv $(VENV)

# All that a build needs.
$(BIN)/maturin: | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check "$$(grep '^maturin==' requirements-test.txt)"

# uv takes a tenth of pip's time, but does not know pip's settings, such as an index of one's own.
INSTALL = $(BIN)/uv pip install --quiet --python $(BIN)/python -r $< || \
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -r $<
$(VENV)/ready: requirements-test.txt | $(BIN)/python
	@$(BIN)/python -c 'import sys; sys.exit("the development tools need Python 3.11 or later; delete target/venv and set PYTHON" if sys.version_info < (3, 11) else 0)'
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile "$$(grep '^uv==' $<)"
	$(INSTALL)
	touch $@

$(VENV)/browsers-ready: $(VENV)/dev-ready
$(VENV)/dev-ready $(VENV)/browsers-ready: $(VENV)/%-ready: requirements-%.txt $(VENV)/ready
	$(INSTALL)
	touch $@

# make python           the package, built and installed into target/venv; RELEASE=1 for the real speed
python: $(VENV)/ready
	$(BIN)/maturin develop --quiet $(if $(RELEASE),--release)

# make wheel            a wheel for this system, optimized for speed, into target/wheels
wheel: $(VENV)/ready
	$(BIN)/maturin build --quiet --release --interpreter $(BIN)/python --out $(CURDIR)/target/wheels

# make licences         the licences of all crates, into THIRD-PARTY.txt: after every change of Cargo.lock
licences: $(BIN)/python
	$(BIN)/python packaging/licences.py

$(PACKAGING)/ready: packaging/requirements.txt
	$(PYTHON) -m venv $(PACKAGING)
	$(PACKAGING)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile -r $<
	touch $@

# make wheels           wheels for Linux and macOS, into target/wheels; TARGETS=linux-x86_64 picks
FOR_PACKAGING = PATH=$(PACKAGING)/bin:$$PATH VIRTUAL_ENV=$(PACKAGING) PYO3_PYTHON=$(PACKAGING)/bin/python
wheels: $(PACKAGING)/ready
	$(FOR_PACKAGING) python packaging/targets.py wheels $(TARGETS)

# make try-wheel        installs the wheel in an empty Debian, the oldest and the newest, and uses it; needs root
try-wheel:
	$(PYTHON) packaging/empty_root.py $(if $(ARCHITECTURE),--architecture $(ARCHITECTURE)) $(SUITES)

# make sdist            the source distribution, into target/wheels
sdist: $(PACKAGING)/ready
	$(FOR_PACKAGING) maturin sdist --out $(CURDIR)/target/wheels

# make check-systems    has the compiler read the code for macOS and Windows, on this machine
check-systems: $(PACKAGING)/ready
	$(FOR_PACKAGING) python packaging/targets.py check $(or $(TARGETS),macos windows)

# make workflows        checks .github/workflows
workflows: $(PACKAGING)/ready
	$(PACKAGING)/bin/check-jsonschema --builtin-schema vendor.github-workflows .github/workflows/*.yml
	$(PACKAGING)/bin/zizmor --offline --config .github/zizmor.yml .github/workflows

# make audit            looks for known vulnerabilities in what Cargo.lock names; exits 2 if it could not look
ADVISORIES := $(TARGET)/advisory-db
audit:
	@command -v cargo-audit >/dev/null || { \
		echo "NOT CHECKED: cargo-audit is missing; install it: cargo install cargo-audit --locked"; exit 2; }
	@rm -rf $(ADVISORIES)
	@GIT_TERMINAL_PROMPT=0 git clone --quiet --depth 1 https://github.com/RustSec/advisory-db $(ADVISORIES) || { \
		echo "NOT CHECKED: the advisory database cannot be had from here; try again where it can"; exit 2; }
	cargo audit --db $(ADVISORIES) --no-fetch --deny yanked --deny unsound

# make demo             builds the package as fast as can be and runs the demo on FOLDER (the project's docs by default)
demo: demo-build
	$(BIN)/unanimity demo $(FOLDER)

demo-build:
	.ci/install build
	$(MAKE) --no-print-directory $(BIN)/maturin
	$(BIN)/maturin develop --quiet --profile demo --no-default-features

$(EXAMPLE_VENV)/ready: examples/requirements.txt | demo-build
	@$(BIN)/python -c 'import sys; sys.exit("the example needs Python 3.11 or later" if sys.version_info < (3, 11) else 0)'
	$(BIN)/python -m venv $(EXAMPLE_VENV)
	$(EXAMPLE_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile -r $<
	touch $@

# make example          builds the package and runs examples/reviewed_memory.py; NOTES=folder ingests your own files
example: demo-build $(EXAMPLE_VENV)/ready
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(EXAMPLE_VENV)/lib/python3*/site-packages/
	$(EXAMPLE_VENV)/bin/python examples/reviewed_memory.py "$(NOTES)"

$(BENCH_VENV)/ready: benches/requirements.txt
	$(PYTHON) -m venv $(BENCH_VENV)
	$(BENCH_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	touch $@

# make bench            benchmarks beside their peers; BENCH="w3 --rounds 3" picks, BENCH=--quick only tries
bench: $(BENCH_VENV)/ready
	$(MAKE) python RELEASE=1
	$(MAKE) wheel
	cargo bench --quiet --bench journal --no-run
	$(BENCH_VENV)/bin/python benches/run.py $(BENCH)

# The peers of W1 need other versions of the same packages than ours do, and Node's npm.
$(PEERS_VENV)/ready: benches/requirements-peers.txt
	$(PYTHON) -m venv $(PEERS_VENV)
	$(PEERS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	@# Only for the schema that it ships: what it needs itself, and a newer Python, it does not get.
	$(PEERS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps \
		--ignore-requires-python django-absurd==1.0.1
	npm install --silent --no-audit --no-fund --ignore-scripts --prefix $(PEERS_NPM) \
		@restatedev/restate-server@1.8.1
	touch $@

# make bench-peers      installs the peers, then measures the benchmark page in one batch
bench-peers: $(BENCH_VENV)/ready $(PEERS_VENV)/ready
	$(MAKE) python RELEASE=1
	$(MAKE) $(CLIENTS_VENV)/ready
	$(BENCH_VENV)/bin/python benches/run.py $(or $(BENCH),--page)

# make bench-growth     how rate and memory go with size, as docs/internals/growth.md (a quarter of an hour)
bench-growth: $(BENCH_VENV)/ready
	$(MAKE) python RELEASE=1
	$(BENCH_VENV)/bin/python benches/growth.py $(BENCH)

# make bench-counts     instructions of every hot path, held against those that are kept; ACCEPT=1 keeps them, BENCH=request picks
bench-counts:
	$(MAKE) python RELEASE=1
	$(BIN)/python benches/counts.py $(if $(ACCEPT),--accept) $(BENCH)

# make bench-docs       docs/reference/benchmarks.md, written from what `make bench-peers` measured last
bench-docs: $(VENV)/ready
	$(BIN)/python benches/report.py

# make simulate SEED=7  one run of each simulation, step by step; SEEDS=500 for the long mode
simulate:
	SEED=$(SEED) SEEDS=$(SEEDS) $(NEXTEST) $(ENGINE) --no-capture \
		-E 'test(/^simulated_cluster::engines::.*seeds_test::/)'

# The gate's environment, and the clients that are slow to install.
$(CLIENTS_VENV)/ready: requirements-clients.txt examples/requirements.txt requirements-dev.txt requirements-browsers.txt $(VENV)/ready
	$(PYTHON) -m venv $(CLIENTS_VENV)
	$(BIN)/uv pip install --quiet --python $(CLIENTS_VENV)/bin/python -r $< || \
		$(CLIENTS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(CLIENTS_VENV)/lib/python3*/site-packages/
	touch $@

# Monitoring agents. Their dependencies stay apart from the clients'.
$(AGENTS_VENV)/ready: tests/python/frameworks/agents.txt $(VENV)/ready
	$(PYTHON) -m venv $(@D)
	$(BIN)/uv pip install --quiet --python $(@D)/bin/python -r $(filter %.txt,$^) || \
		$(@D)/bin/python -m pip install --quiet --disable-pip-version-check -r $(filter %.txt,$^)
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(@D)/lib/python3*/site-packages/
	touch $@

# make simulate-cluster SEED=7  one run of the whole cluster, step by step; SEEDS=2000 for the long mode
simulate-cluster:
	SEED=$(SEED) SEEDS=$(SEEDS) $(NEXTEST) $(ENGINE) --no-capture \
		-E 'test(/^simulated_cluster::.*keeps_its_promises/)'

# make mutants SEED=1   how many of COUNT=40 bugs in the protocols, and as many in Python, the last commit's gate detects
MUTANTS := $(CURDIR)/target/mutants
mutants: $(VENV)/ready
	.ci/install gate
	cargo install --quiet --locked --debug --root $(MUTANTS)-tools cargo-mutants@27.1.0
	$(PYTHON) -m venv $(MUTANTS)-tools
	$(MUTANTS)-tools/bin/pip install --quiet --disable-pip-version-check -r tests/mutants/requirements.txt
	rm -rf $(MUTANTS)
	git clone --quiet . $(MUTANTS)
	cd $(MUTANTS) && PATH=$(MUTANTS)-tools/bin:$$PATH python tests/mutants/plant.py $(or $(SEED),1) $(or $(COUNT),40)
	$(MAKE) -C $(MUTANTS) python $(MUTANTS)/target/venv/dev-ready
	cd $(MUTANTS) && env -u SEED $(IN_MEMORY) $(PYTHON) tests/mutants/detect.py

# make scenarios        rewrites the expected output of the scenarios; read the difference
scenarios:
	UPDATE_SCENARIOS=1 $(NEXTEST) -p unanimity-core -E 'test(/^scenarios::/)'

# make docs             rewrites what is printed from the code: protocols.md, configuration.md, metrics.md, the matrices
docs: python $(VENV)/dev-ready
	$(BIN)/python website/api_pages.py
	UPDATE_DOCS=1 $(NEXTEST) $(ENGINE) -E 'test(/^(protocols|metrics)_page::/)'
	UPDATE_DOCS=1 UNANIMITY_TEST_LONG=1 UNANIMITY_TEST_ALL=1 $(BIN)/pytest --part=all $(addprefix tests/python/,crashes/test_crash_matrix.py \
		crashes/test_crash_steps.py stores/test_refusals.py docs/test_killed.py docs/test_configuration_page.py \
		guarantees/test_guarantees.py::test_the_page_shows_the_matrix)

$(SITE_VENV)/ready: website/requirements.txt
	$(PYTHON) -m venv $(SITE_VENV)
	$(SITE_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	touch $@

# make site             the documentation as a site with search, in target/site; fails on a broken link
site: $(SITE_VENV)/ready
	PATH=$(SITE_VENV)/bin:$$PATH $(SITE_VENV)/bin/python website/build.py

# make site-serve       builds the site and shows it at http://127.0.0.1:8000; PORT=8001 for another port
site-serve: site
	$(SITE_VENV)/bin/python -m http.server --bind 127.0.0.1 --directory target/site $(or $(PORT),8000)
