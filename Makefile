# `make up` and `make test` require only git, make and Python 3.14. They install their dependencies
# into .venv, and reinstall them only when pyproject.toml or requirements/dev.txt changes. `make up`
# installs only the server, `make build` adds the compiler, and the tests add the development tools.
#
# `make check` never changes a tracked file; `make fix` and `make proto` do.

# The server needs rocksdict, which has no build for Python 3.15. The client library supports both.
PYTHON_VERSION := $(shell cat .python-version)
PYTHONS       ?= python$(PYTHON_VERSION) python3
NEWEST_PYTHON ?= python3.15
PIP_INSTALL   := -m pip install --quiet --disable-pip-version-check
VENV          := .venv
BIN           := $(VENV)/bin
SERVER        := $(VENV)/.server
COMPILER      := $(VENV)/.compiler
INSTALLED     := $(VENV)/.installed
COMPILED      := $(VENV)/compiled
BUILT         := $(COMPILED)/.built
PROTOC        := $(BIN)/python -m grpc_tools.protoc -Iproto
APP_SERVERS   := build/app-servers
ETCD_CLIENTS  := build/etcd-clients
SOURCES       := $(shell find client server cli proto -name '*.py')
NODE_SOURCES  := $(shell find client server proto -type f -not -name '*.pyc')
BUILD_INPUTS  := $(SERVER) tools/build/hatch_build.py tools/build/build_core.py $(NODE_SOURCES)
# The dependencies of tools/build/hatch_build.py, for a build without isolation.
BUILD_TOOLS   := hatchling mypy setuptools types-protobuf
PROTO_SOURCES := $(wildcard proto/kvorum_proto/*.proto)
PYTEST        := $(BIN)/pytest --dist loadfile --no-loadscope-reorder
# PYTHONPATH also reaches the processes that the tests start.
ON_COMPILED   := EXPECT_COMPILED=1 PYTHONPATH="$(CURDIR)/$(COMPILED)" $(PYTEST) --override-ini pythonpath="$(COMPILED) ."

CORES     := $(shell getconf _NPROCESSORS_ONLN)
WORKERS   ?= $(shell echo $$((2 * $(CORES))))
ARGS      ?=
CONSENSUS ?=
SEEDS     ?= 200

.DEFAULT_GOAL := help

# Without cached bytecode, every node and test process would parse the sources again. With it, pip can
# install with --no-compile, which saves the time for the many modules that are never imported.
unexport PYTHONDONTWRITEBYTECODE

# Sets $$python to the first interpreter in PYTHONS that has the version PYTHON_VERSION, venv and pip.
find_python = for python in $(PYTHONS); do \
	  "$$python" -c 'import ensurepip, sys, venv; sys.exit(not sys.version.startswith("$(PYTHON_VERSION)."))' \
	    2>/dev/null && break; \
	  python=; \
	done; \
	test -n "$$python" || { echo "kvorum's server needs Python $(PYTHON_VERSION) with its venv module." \
	  "Install it, for example with 'uv python install', or name it with PYTHONS=/path/to/python." >&2; exit 1; }

# Creates the environment $(1). A working one with the right version of Python is kept.
create_venv = $(find_python); \
	{ test -d $(1)/lib/python$(PYTHON_VERSION) && $(1)/bin/python -c 'import pip' 2>/dev/null; } \
	  || "$$python" -m venv --clear $(1)

# Runs a command with its output in the file $(1), and prints that file only if the command fails.
logged = { $(2); } >$(1) 2>&1 || { cat $(1) >&2; exit 1; }

$(SERVER): .python-version pyproject.toml requirements/dev.txt client/kvorum/_version.py
	@$(call create_venv,$(VENV))
	@echo "Installing the server into $(VENV) with $$($(BIN)/python --version) ..."
	@echo "Downloading its dependencies (log: $(VENV)/install.log) ..."
	@$(call logged,$(VENV)/install.log,KVORUM_COMPILE=0 $(BIN)/python $(subst --quiet,,$(PIP_INSTALL)) \
	  --no-compile --constraint requirements/dev.txt --editable '.[server]')
	@touch $@

$(COMPILER): $(SERVER)
	@echo "Installing mypy and the build tools into $(VENV) ..."
	@$(call logged,$(VENV)/install.log,$(BIN)/python $(PIP_INSTALL) --no-compile \
	  --constraint requirements/dev.txt $(BUILD_TOOLS))
	@touch $@

# The server, the client and the protocol come from a wheel; the CLI from the editable installation.
# A build without compiled modules is not marked as done, so that the next run tries again.
$(BUILT): $(BUILD_INPUTS) | $(COMPILER)
	@rm -rf $(COMPILED).new
	@KVORUM_COMPILE=$(or $(filter required,$(KVORUM_COMPILE)),1) $(BIN)/python -m hatchling build -t wheel -d $(COMPILED).new
	@$(BIN)/python -m zipfile -e $(COMPILED).new/*.whl $(COMPILED).new
	@cd $(COMPILED).new && rm -rf *.whl *.dist-info kvorum_cli kvorum_pytest
	@rm -rf $(COMPILED) && mv $(COMPILED).new $(COMPILED)
	@! ls $(COMPILED)/*.so >/dev/null 2>&1 || touch $@

# Waits for $(COMPILER), so that `make --jobs` never runs pip twice in one environment concurrently.
$(INSTALLED): $(SERVER) | $(COMPILER)
	@echo "Installing the development tools into $(VENV) ..."
	@$(call logged,$(VENV)/install.log,$(BIN)/python $(PIP_INSTALL) --no-compile -r requirements/dev.txt)
	@touch $@

# Installs a compiled kvorum with the oldest version of each dependency that pyproject.toml allows. The
# compiler and the test tools are current.
.venv-oldest/.installed: $(BUILT) $(SOURCES)
	@$(BIN)/python -m venv --clear $(@D)
	@$(@D)/bin/python -c 'import tomllib; project = tomllib.load(open("pyproject.toml", "rb")); \
	  needs = project["project"]; print(*project["build-system"]["requires"], *needs["dependencies"], \
	  *needs["optional-dependencies"]["server"], sep="\n")' | sed 's/>=/==/' > $(@D)/oldest.txt
	@grep -E '^(hypothesis|pytest|pytest-asyncio|pytest-timeout|mypy|setuptools|types-protobuf)==' \
	  requirements/dev.txt >> $(@D)/oldest.txt
	@$(@D)/bin/python $(PIP_INSTALL) --no-compile -r $(@D)/oldest.txt
	@KVORUM_COMPILE=0 $(@D)/bin/python $(PIP_INSTALL) --no-deps --no-build-isolation --force-reinstall .
	@cp -R $(COMPILED)/* $(@D)/lib/python$(PYTHON_VERSION)/site-packages
	@$(@D)/bin/python -m pip uninstall --quiet --yes mypy librt
	@$(@D)/bin/python -c 'from kvorum_server.compilation import is_compiled; assert is_compiled()'
	@touch $@

.venv-newest/.installed: pyproject.toml requirements/dev.txt
	@$(NEWEST_PYTHON) -m venv --clear $(@D)
	@grep -v '^rocksdict==' requirements/dev.txt > $(@D)/requirements.txt
	@KVORUM_COMPILE=0 $(@D)/bin/python $(PIP_INSTALL) --no-compile -r $(@D)/requirements.txt --editable .
	@touch $@

# Benchmarks run an installed wheel with a compiled core, unless KVORUM_COMPILE is 0.
.venv-bench/.installed: requirements/bench.txt requirements/dev.txt pyproject.toml tools/build/hatch_build.py tools/build/build_core.py $(SOURCES)
	@$(call create_venv,$(@D))
	@$(@D)/bin/python $(PIP_INSTALL) -r requirements/dev.txt -r requirements/bench.txt
	@echo "Installing kvorum into $(@D); compiling takes a few minutes ..."
	@KVORUM_COMPILE=$(or $(KVORUM_COMPILE),required) $(@D)/bin/python $(PIP_INSTALL) --force-reinstall --no-deps .
	@touch $@

.venv-wheels/.installed .venv-docs/.installed: .venv-%/.installed: requirements/%.txt
	@$(call create_venv,$(@D))
	@$(@D)/bin/python $(PIP_INSTALL) --no-compile -r $<
	@touch $@

# Patroni runs as an unprivileged user, who may be unable to read the interpreter of .venv.
$(ETCD_CLIENTS)/.installed: requirements/etcd-clients.txt | $(INSTALLED)
	@rm -rf $(ETCD_CLIENTS)
	@PIP_PYTHON=/usr/bin/python3 $(BIN)/python $(PIP_INSTALL) --no-deps --target $(ETCD_CLIENTS) -r $<
	@touch $@

# uWSGI is compiled against the interpreter of .venv, so a cached build may not fit. -O0 saves time.
$(APP_SERVERS)/.installed: requirements/app-servers.txt | $(INSTALLED)
	@rm -rf $(APP_SERVERS)
	@CFLAGS=-O0 $(BIN)/python $(PIP_INSTALL) --no-deps --no-cache-dir --target $(APP_SERVERS) -r $<
	@touch $@

.PHONY: help
help: ## List these targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) \
	  | while IFS="$$(printf '\t')" read -r name text; do printf '  make %-12s %s\n' "$$name" "$$text"; done

# `make up` uses the compiled core if it is newer than its inputs. KVORUM_COMPILE=0 ignores that core,
# and any other value builds it first.
ifneq ($(KVORUM_COMPILE),0)
up: $(if $(KVORUM_COMPILE),$(BUILT))
core_is_current = $(shell test -e $(BUILT) && test -z "$$(find $(BUILD_INPUTS) -newer $(BUILT))" && echo yes)
core_hint       = echo "The nodes run interpreted. For a faster, compiled core, run 'make build' before 'make up'."
endif

.PHONY: up
up: $(SERVER) ## Run a three-node cluster on this machine until Ctrl-C (CONSENSUS=paxos, ARGS="--nodes 5 ...")
	@$(if $(core_is_current),,$(core_hint))
	@$(if $(core_is_current),PYTHONPATH="$(CURDIR)/$(COMPILED)") $(BIN)/kvorum up $(if $(CONSENSUS),--consensus $(CONSENSUS)) $(ARGS)

# tests/tiers.py assigns the tests to tiers. The additional worker uses the CPU while another one waits.
.PHONY: test
test: $(INSTALLED) ## Run the quick tests of each main mechanism (ARGS="-k name", or other paths)
	@$(PYTEST) --tier=quick --numprocesses $$(($(CORES) + 1)) $(ARGS)

.PHONY: test-all
test-all: $(INSTALLED) ## Run all tests, including real clusters, scenarios and mutants (ARGS=PATH)
	@$(PYTEST) --numprocesses auto $(ARGS)

# mypyc changes the semantics of some Python constructs.
.PHONY: core
core: $(INSTALLED) build ## Run the unit, script, contract and simulator tests on the compiled core
	@$(ON_COMPILED) --tier=core --numprocesses auto $(ARGS)

.PHONY: medium
medium: $(INSTALLED) ## Run the tests that are not slow and not in 'make test' or 'make core', on the sources
	@$(PYTEST) --tier=medium --numprocesses auto $(ARGS)

# Most of these tests wait much of the time, so they get more workers than there are cores. The floods
# saturate a node, and time out if other tests compete for the CPU.
.PHONY: clusters
clusters: $(INSTALLED) build ## Run the slow tests of real processes, on compiled nodes (WORKERS=4)
	@$(ON_COMPILED) --tier=clusters --numprocesses $(WORKERS) $(ARGS)
	@$(PYTEST) --tier=floods $(ARGS)

.PHONY: scenarios
scenarios: $(INSTALLED) build ## Run the simulator's scenarios on the compiled core
	@$(ON_COMPILED) --tier=scenarios --numprocesses auto $(ARGS)

.PHONY: mutants
mutants: $(INSTALLED) ## Run the simulator's mutants, which patch the sources, and its other slow tests
	@$(PYTEST) --tier=mutants --numprocesses auto $(ARGS)

.PHONY: install
install: $(INSTALLED) ## Install kvorum and the development tools into .venv

.PHONY: build
build: $(BUILT) ## Compile the core of the server and the client into .venv/compiled, where 'make up' finds it
	@test -e $(BUILT) || { echo "The core could not be compiled; see above." >&2; exit 1; }

.PHONY: app-servers
app-servers: $(APP_SERVERS)/.installed ## Install Django, gunicorn, uWSGI, Celery and gevent for the client's tests

.PHONY: etcd-clients
etcd-clients: $(ETCD_CLIENTS)/.installed ## Install Patroni and the Python clients of etcd for tests/etcd

.PHONY: oldest
oldest: .venv-oldest/.installed ## Test a compiled kvorum with the oldest dependencies that pyproject.toml allows
	@.venv-oldest/bin/pytest --override-ini pythonpath=. --tier=oldest -k 'not up_'

# The ignored tests run a node in their own process.
.PHONY: newest
newest: $(INSTALLED) .venv-newest/.installed ## Test the client library, the CLI and the plugin on NEWEST_PYTHON=python3.15, with nodes from .venv
	@$(BIN)/mypy --python-version 3.15 --enable-error-code deprecated
	@NODE_PYTHON="$(CURDIR)/$(BIN)/python" PATH="$(CURDIR)/$(BIN):$$PATH" .venv-newest/bin/pytest \
	  --tier=newest --ignore=tests/unit/client/test_observability.py --numprocesses auto --dist loadfile $(ARGS)

.PHONY: check
check: $(INSTALLED) proto-check ## Check format, lint, types, imports and generated code; changes nothing
	@$(BIN)/ruff format --check --quiet . || { echo "Not formatted: run 'make fix'." >&2; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

.PHONY: fix
fix: $(INSTALLED) ## Format the code, fix lint errors and regenerate the tables in the docs
	@$(BIN)/ruff check --fix --quiet . || true
	@$(BIN)/ruff format --quiet .
	@UPDATE_GOLDEN=1 $(BIN)/pytest --quiet tests/unit/project/test_docs.py tests/unit/project/test_reliability_docs.py \
	  tests/unit/project/test_monitoring_docs.py tests/unit/cli/test_cli_docs.py

.PHONY: docs
docs: .venv-docs/.installed ## Build the documentation into build/docs and validate its links and anchors
	@.venv-docs/bin/mkdocs build

.PHONY: proto
proto: $(INSTALLED) ## Generate the protobuf modules from proto/kvorum_proto/*.proto
	@$(PROTOC) --python_out=proto --pyi_out=proto $(PROTO_SOURCES)

.PHONY: proto-check
proto-check: $(INSTALLED) ## Compare the protobuf modules with what 'make proto' would write
	@fresh=$$(mktemp -d) && trap 'rm -rf "$$fresh"' EXIT && mkdir "$$fresh/kvorum_proto" && \
	$(PROTOC) --python_out="$$fresh" --pyi_out="$$fresh" $(PROTO_SOURCES) && \
	for module in "$$fresh"/kvorum_proto/*_pb2.py*; do \
	  cmp -s "$$module" "proto/kvorum_proto/$${module##*/}" || \
	    { echo "proto/kvorum_proto/$${module##*/} does not match its .proto file: run 'make proto'." >&2; \
	      exit 1; }; \
	done

.PHONY: simulate
simulate: $(INSTALLED) ## Run the simulator on SEEDS=200 seeds, and a tenth as many with etcd's API
	@$(BIN)/python -m tests.simulator --seeds $(SEEDS) $(ARGS)
	@$(if $(ARGS),,$(BIN)/python -m tests.simulator --scenario etcd --seeds $$((($(SEEDS) + 9) / 10)))

.PHONY: hints
hints: $(INSTALLED) ## Refresh the seed that the tests try first for each mutant (ARGS="NAME ...")
	@$(BIN)/python -m tests.simulator.mutants.hints $(ARGS)

.PHONY: chaos
chaos: $(INSTALLED) ## Inject network faults and power losses into real nodes; needs root (ARGS="--minutes 60 --nodes 5")
	@$(BIN)/python -m tests.chaos $(ARGS)
	@$(if $(ARGS),,$(BIN)/python -m tests.power_loss)

ifneq ($(KVORUM_COMPILE),0)
soak: $(BUILT)
soak: export PYTHONPATH := $(CURDIR)/$(COMPILED)
endif

.PHONY: soak
soak: $(INSTALLED) ## Check a cluster for leaks and wrong results under an hour of load (ARGS="--minutes 10")
	@exec $(BIN)/python -m tests.soak $(ARGS)

.PHONY: campaign
campaign: $(INSTALLED) ## Run 5,000 seeds on all cores, then every mutant (ARGS="--hours 8 --report NAME" ...)
	@$(BIN)/python -m tests.simulator.campaign $(ARGS)

.PHONY: bench
bench: .venv-bench/.installed ## Run the benchmarks, by default against etcd (ARGS="client" ...)
	@.venv-bench/bin/python -m bench $(ARGS)

.PHONY: wheels
wheels: .venv-wheels/.installed ## Build a compiled wheel into dist/ and start a node from it
	@.venv-wheels/bin/python tools/build/build_wheels.py

.PHONY: lock
lock: ## Pin the newest versions that pyproject.toml allows in requirements/dev.txt
	@$(find_python); \
	fresh=$$(mktemp -d) && trap 'rm -rf "$$fresh"' EXIT && "$$python" -m venv "$$fresh" && \
	"$$fresh/bin/python" $(PIP_INSTALL) --upgrade pip && \
	"$$fresh/bin/python" $(PIP_INSTALL) --group dev --editable '.[server]' && \
	{ sed -n '/^#/p' requirements/dev.txt; \
	  "$$fresh/bin/python" -m pip freeze --exclude-editable; } > "$$fresh/dev.txt" && \
	cp "$$fresh/dev.txt" requirements/dev.txt

.PHONY: clean
clean: ## Remove the virtual environments, caches and builds; keep the data of 'make up'
	@rm -rf $(VENV) .venv-* build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	@find client server cli proto tests -name __pycache__ -type d -exec rm -rf {} +
