# The whole developer interface. Every target does its own set-up: `.venv` from the locked, hashed requirements and
# this tree installed editable; again only when the lock has changed. uv is used when it is there, never required.

SHELL := /bin/bash
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
LOCK := requirements/dev.txt
STAMP := $(VENV)/.installed-$(shell sha256sum $(LOCK) | cut -c1-16)
CLIENTS := .clients
WHEELS := .wheels
IMAGE_LOCK := requirements/image.txt
CLIENTS_LOCK := requirements/clients.txt
NPM_LOCK := requirements/npm/package-lock.json
CLIENTS_STAMP := $(CLIENTS)/.installed-$(shell cat $(CLIENTS_LOCK) $(NPM_LOCK) | sha256sum | cut -c1-16)
COMPILE := --universal --python-version 3.11 --generate-hashes --no-header --no-annotate --quiet
PYTEST := $(BIN)/pytest
SEEDS ?= 1..200
WHEELS_STAMP = $(WHEELS)/.fetched-$(shell cat requirements/run.txt $(IMAGE_LOCK) | sha256sum | cut -c1-16)
T ?= tests
PROCFILE ?= Procfile

# Otherwise `python -m …` in this folder would find our `dns` package before dnspython's.
export PYTHONSAFEPATH := 1
# Tests start processes by hundreds: half of the start of each would go into compiling what never changes.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run check lint types imports unit unit-1 unit-2 unit-3 simulation-1 simulation-2 test test-1 test-2 test-3 test-4 test-long coverage fmt man bench simulate clients wheels pictures lock clean

help:
	@echo 'make run        three nodes and a sample service in the foreground; Ctrl-C ends them; data in .run/'
	@echo 'make check      lint, format, types, imports, unit and property tests; a minute or two'
	@echo 'make test       everything but the long tests (T=tests/unit/dns for a part)'
	@echo 'make test-long  the long tests: distributions, power loss, thousands of seeds'
	@echo 'make simulate   the Raft core in virtual time (SEEDS=1..1000, or one to replay)'
	@echo 'make bench      the benchmarks'
	@echo 'make clients    programs of others that tests drive (Envoy, Caddy, gRPC …), into .clients/; tests without them skip'
	@echo 'make wheels     what the image is built from in tests, into .wheels/; tests without it skip'
	@echo 'make pictures   the pictures of the page /ui in docs/pictures, anew'
	@echo 'make coverage   line and branch coverage, daemon processes included'
	@echo 'make fmt        format and sort imports;  make man: the manual page, after a change of commands or options'
	@echo 'make lock       compile requirements/;  make clean: remove what was made'

$(STAMP):
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Python 3.11 or newer is needed: make PYTHON=python3.12 …")'
	@test -x $(BIN)/python || { echo 'setting up $(VENV), once: about a minute' >&2; $(PYTHON) -m venv $(VENV); }
	@if uv --version >/dev/null 2>&1; then \
		uv pip install --quiet --python $(BIN)/python --require-hashes --no-deps -r $(LOCK) \
		&& uv pip install --quiet --python $(BIN)/python --no-deps --no-build-isolation -e .; \
	else \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps -r $(LOCK) \
		&& $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .; \
	fi
	@rm -f $(VENV)/.installed-* && touch $@

clients: $(CLIENTS_STAMP)

$(CLIENTS_STAMP):
	@test -x $(CLIENTS)/bin/python || $(PYTHON) -m venv $(CLIENTS)
	@if uv --version >/dev/null 2>&1; then \
		uv pip install --quiet --python $(CLIENTS)/bin/python --require-hashes --no-deps -r $(CLIENTS_LOCK); \
	else \
		$(CLIENTS)/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps -r $(CLIENTS_LOCK); \
	fi
	@if npm --version >/dev/null 2>&1; then \
		mkdir -p $(CLIENTS)/npm && cp requirements/npm/package.json $(NPM_LOCK) $(CLIENTS)/npm/ \
		&& npm ci --prefix $(CLIENTS)/npm --ignore-scripts --no-audit --no-fund --loglevel=error >/dev/null; \
	else \
		echo 'no npm: tests that need its packages skip'; \
	fi
	@rm -f $(CLIENTS)/.installed-* && touch $@

wheels: $(WHEELS_STAMP)

$(WHEELS_STAMP): $(STAMP)
	@rm -rf $(WHEELS) && mkdir $(WHEELS)
	@$(BIN)/python -m pip download --quiet --disable-pip-version-check --require-hashes --no-deps --dest $(WHEELS) \
		-r requirements/run.txt -r $(IMAGE_LOCK)
	@touch $@

run: $(STAMP)
	@PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m harness.dev.playground $(PROCFILE)

check: $(STAMP)
	@$(MAKE) --no-print-directory -j3 -k --output-sync=target unit-3 unit-1 unit-2 types lint imports

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(STAMP)
	$(BIN)/mypy

imports: $(STAMP)
	$(BIN)/lint-imports --no-logo

unit: $(STAMP)
	$(PYTEST) -q -m "not long" tests/unit

# The same in three parts for a small machine's two cores; the last one mostly waits.
PART_1 := tests/unit/store tests/unit/dns tests/unit/test_tidy.py
PART_2 := tests/unit/cli tests/unit/api
unit-1: $(STAMP)
	$(PYTEST) -q -m "not long" $(PART_1)
unit-2: $(STAMP)
	$(PYTEST) -q -m "not long" $(PART_2)
unit-3: $(STAMP)
	$(PYTEST) -q -m "not long" tests/unit $(PART_1:%=--ignore=%) $(PART_2:%=--ignore=%)

SIMULATION_1 := $(addprefix tests/simulation/test_,members.py bad_disks.py)
simulation-1: $(STAMP)
	$(PYTEST) -q -m "not long" $(SIMULATION_1)
simulation-2: $(STAMP)
	$(PYTEST) -q -m "not long" tests/simulation $(SIMULATION_1:%=--ignore=%)

# The CPU-bound tests run first, so that they do not compete with the tests that start processes and have deadlines.
# Those mostly wait, and run in four parallel lanes. CHECKED=1 skips the unit tests, which `make check` has just run.
LANE_3 := $(addprefix tests/integration/test_,upgrade.py mtls.py raft_processes.py raft_transport.py openapi.py edge.py kubernetes.py)
LANE_4 := $(addprefix tests/drills/test_,recovery.py failover.py disk.py disk_faults.py drill.py drill_partition.py membership.py linearizable.py) \
	$(addprefix tests/integration/test_,ui.py single_node.py)
LANE_1 := tests/drills tests/integration/test_cluster.py $(LANE_4:%=--ignore=%)
LANE_2 := tests $(addprefix --ignore=,tests/unit tests/simulation tests/drills tests/integration/test_cluster.py $(LANE_3) $(LANE_4))
test: $(STAMP)
ifeq ($(T),tests)
	@$(MAKE) --no-print-directory -j3 -k --output-sync=target $(if $(CHECKED),,unit-3 unit-1 unit-2) simulation-1 simulation-2
	@$(MAKE) --no-print-directory -j4 -k test-1 test-2 test-3 test-4
else
	$(PYTEST) -m "not long" $(T)
endif
test-1: $(STAMP)
	$(PYTEST) -m "not long" $(LANE_1)
test-2: $(STAMP)
	$(PYTEST) -m "not long" $(LANE_2)
test-3: $(STAMP)
	$(PYTEST) -m "not long" $(LANE_3)
test-4: $(STAMP)
	$(PYTEST) -m "not long" $(LANE_4)

test-long: $(STAMP)
	$(PYTEST) -m long -s $(T)

coverage: $(STAMP)
	$(BIN)/coverage erase
	$(BIN)/coverage run -m pytest -m "not long" $(T)
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage report --skip-covered

simulate: $(STAMP)
	$(BIN)/python -m harness.sim.runner --nodes 3 --seeds $(SEEDS)
	$(BIN)/python -m harness.sim.runner --nodes 5 --seeds $(SEEDS)

bench: $(STAMP)
	$(BIN)/python tests/bench/bench_http.py
	$(BIN)/python tests/bench/bench_dns.py
	$(BIN)/python tests/bench/bench_scale.py

fmt: $(STAMP)
	$(BIN)/ruff check --fix-only --quiet .
	$(BIN)/ruff format .

pictures: $(STAMP) $(CLIENTS_STAMP)
	$(BIN)/python -m harness.dev.screenshots docs/pictures

man: $(STAMP)
	$(BIN)/discovery manual >docs/discovery.1

lock:
	uv pip compile $(COMPILE) pyproject.toml -o requirements/run.txt
	uv pip compile $(COMPILE) --group dev --group build pyproject.toml -o requirements/dev.txt
	uv pip compile $(COMPILE) --group pyproject.toml:clients -o $(CLIENTS_LOCK)
	uv pip compile $(COMPILE) --group pyproject.toml:image -c $(LOCK) -o $(IMAGE_LOCK)
	npm install --prefix requirements/npm --package-lock-only --ignore-scripts --omit-lockfile-registry-resolved --no-audit --no-fund
	$(PYTHON) -c 'import json, pathlib; file = pathlib.Path("$(NPM_LOCK)"); lock = json.loads(file.read_text()); \
		[one.pop("funding", None) for one in lock["packages"].values()]; file.write_text(json.dumps(lock, indent=2) + "\n")'

clean:
	rm -rf $(VENV) $(CLIENTS) $(WHEELS) .run dist .coverage* .hypothesis .mypy_cache .ruff_cache .pytest_cache .import_linter_cache
	find discovery dns api tests -name __pycache__ -prune -exec rm -rf {} +
