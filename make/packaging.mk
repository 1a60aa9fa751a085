# Packages for a release, and the checks of their contents. `make help-packaging` lists the commands.

.PHONY: licences wheels try-wheel sdist check-systems workflows audit

# make licences         the licences of all crates, into THIRD-PARTY.txt: after every change of Cargo.lock
licences: $(BIN)/python
	$(BIN)/python packaging/licences.py

$(PACKAGING)/ready: requirements/packaging.txt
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
