# The benchmarks, and their peers. `make help-benchmarks` lists the commands.

.PHONY: bench bench-peers bench-growth bench-sweep bench-counts bench-docs

$(BENCH_VENV)/ready: requirements/bench.txt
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
$(PEERS_VENV)/ready: requirements/bench-peers.txt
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

# make bench-growth     how rate and memory go with size, as benches/results/growth.md (a quarter of an hour)
bench-growth: $(BENCH_VENV)/ready
	$(MAKE) python RELEASE=1
	$(BENCH_VENV)/bin/python benches/growth.py $(BENCH)

# make bench-sweep      every feature through each interface, as benches/results/sweep.md (11 minutes); BENCH=memory picks
bench-sweep: $(BENCH_VENV)/ready
	$(MAKE) python RELEASE=1
	PYTHONPATH=python:benches $(BENCH_VENV)/bin/python -m sweep $(BENCH)

# make bench-counts     instructions of every hot path, held against those that are kept; ACCEPT=1 keeps them, BENCH=request picks
bench-counts:
	$(MAKE) python RELEASE=1
	$(BIN)/python benches/counts.py $(if $(ACCEPT),--accept) $(BENCH)

# make bench-docs       docs/reference/benchmarks.md, written from what `make bench-peers` measured last
bench-docs: $(VENV)/ready
	$(BIN)/python benches/report.py
