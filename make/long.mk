# The long suite, the simulations, and the tests of the tests. `make help-long` lists the commands.

.PHONY: test-long test-costs long-rust long-python long-clients long-browsers long-faults
.PHONY: long-torture long-newest long-servers long-released long-upgrade long-windows
.PHONY: long-free-threaded released simulate simulate-cluster mutants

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
	$(BIN)/uv pip install --quiet --python $(NEWEST_VENV)/bin/python -r requirements/dev.txt || \
		$(NEWEST_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r requirements/dev.txt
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
		$$(grep -E '^(pytest|hypothesis)' requirements/test.txt)
	$(FREE_THREADED)/bin/python -m pytest $(PYTEST_OPTIONS) --part=python \
		-k "not postgres" $$(cat tests/python/portable.txt)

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

# make simulate SEED=7  one run of each simulation, step by step; SEEDS=500 for the long mode
simulate:
	SEED=$(SEED) SEEDS=$(SEEDS) $(NEXTEST) $(ENGINE) --no-capture \
		-E 'test(/^simulated_cluster::engines::.*seeds_test::/)'

PGVECTOR := $(CURDIR)/target/pgvector
$(PGVECTOR):
	micromamba create --quiet --yes --prefix $@ --override-channels --channel conda-forge postgresql pgvector

# The gate's environment, and the clients that are slow to install.
$(CLIENTS_VENV)/ready: requirements/clients.txt requirements/example.txt requirements/dev.txt requirements/browsers.txt $(VENV)/ready | $(PGVECTOR)
	$(PYTHON) -m venv $(CLIENTS_VENV)
	$(BIN)/uv pip install --quiet --python $(CLIENTS_VENV)/bin/python -r $< || \
		$(CLIENTS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	cp -R $(VENV)/lib/python3*/site-packages/unanimity* $(CLIENTS_VENV)/lib/python3*/site-packages/
	touch $@

# Monitoring agents. Their dependencies stay apart from the clients'.
$(AGENTS_VENV)/ready: requirements/agents.txt $(VENV)/ready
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
	$(MUTANTS)-tools/bin/pip install --quiet --disable-pip-version-check -r requirements/mutants.txt
	rm -rf $(MUTANTS)
	git clone --quiet . $(MUTANTS)
	cd $(MUTANTS) && PATH=$(MUTANTS)-tools/bin:$$PATH python tests/mutants/plant.py $(or $(SEED),1) $(or $(COUNT),40)
	$(MAKE) -C $(MUTANTS) python $(MUTANTS)/target/venv/dev-ready
	cd $(MUTANTS) && env -u SEED $(IN_MEMORY) $(PYTHON) tests/mutants/detect.py
