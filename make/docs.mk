# The generated pages, and the site. `make help-docs` lists the commands.

.PHONY: scenarios docs site site-serve

# make scenarios        rewrites the expected output of the scenarios; read the difference
scenarios:
	UPDATE_SCENARIOS=1 $(NEXTEST) -p unanimity-core -E 'test(/^scenarios::/)'

# make docs             rewrites what is printed from the code: transitions.md, configuration.md, metrics.md, the matrices
docs: python $(VENV)/dev-ready
	$(BIN)/python website/api_pages.py
	UPDATE_DOCS=1 $(NEXTEST) $(ENGINE) -E 'test(/^(protocols|metrics)_page::/)'
	UPDATE_DOCS=1 UNANIMITY_TEST_LONG=1 UNANIMITY_TEST_ALL=1 $(BIN)/pytest --part=all $(addprefix tests/python/,crashes/test_crash_matrix.py \
		crashes/test_crash_steps.py stores/test_refusals.py docs/test_killed.py docs/test_configuration_page.py \
		guarantees/test_guarantees.py::test_the_page_shows_the_matrix)

$(SITE_VENV)/ready: requirements/site.txt
	$(PYTHON) -m venv $(SITE_VENV)
	$(SITE_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	touch $@

# make site             the documentation as a site with search, in target/site; fails on a broken link
site: $(SITE_VENV)/ready
	PATH=$(SITE_VENV)/bin:$$PATH $(SITE_VENV)/bin/python website/build.py

# make site-serve       builds the site and shows it at http://127.0.0.1:8000; PORT=8001 for another port
site-serve: site
	$(SITE_VENV)/bin/python -m http.server --bind 127.0.0.1 --directory target/site $(or $(PORT),8000)
