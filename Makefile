# ScoutFS in user space. `make help` lists what can be done here.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help setup demo test test-long test-slow test-all mutants search simulate soak lint format lock docs bench install uninstall deb test-deb test-hosts test-preempt test-kernels test-apps test-kubernetes release-checks rpm clean

PREFIX ?= /usr/local
DESTDIR ?=
PYTHON ?=
ARGS ?=
BENCH ?=
SCALE ?= 1

# Tests start hundreds of commands, and each would compile all that it imports.
export PYTHONDONTWRITEBYTECODE :=
# The order of sets of strings is part of a simulated run, which has to be the same each time.
export PYTHONHASHSEED := 0

bin := .venv/bin
pytest := $(bin)/pytest --dist loadfile --no-loadscope-reorder
installed := .venv/.setup-done
for_demo := .venv/.demo-done
recipes := pyproject.toml setup.py scripts/constraints.txt scripts/setup scripts/compile
ready := .venv/.compiled
sources := format scoutfs mount tests setup.py scripts/compile scripts/install-tools scripts/list-bundled scripts/site_hooks.py $(filter-out %.c,$(wildcard scripts/bench/*))
cython := $(shell find -L scoutfs -name '*.pyx' -o -name '*.pxd')
# Python modules with a .pxd file are compiled too.
compiled := $(cython) $(wildcard $(cython:.pxd=.py))

help: ## Show this list
	@sed -nE 's/^([a-z-]+):.*## (.*)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 23

setup: $(ready) ## Install missing Debian packages (as root) and create .venv
	@echo "setup: done; the commands are in $(bin)"

$(for_demo): $(recipes) $(compiled)
	@PYTHON="$(PYTHON)" scripts/setup --demo

$(installed): $(recipes)
	@PYTHON="$(PYTHON)" scripts/setup

$(ready): $(installed) $(compiled)
	@$(bin)/python scripts/compile
	@touch $@

demo: $(if $(wildcard $(installed)),$(ready),$(for_demo)) ## Mount a three-node cluster on this host, crash its leader, and replace it (root)
	@scripts/demo

test: $(ready) ## Run the quick tests (under 4 minutes; the few that mount need root); ARGS="-k quorum" selects among them
	@$(pytest) -n auto --tier=quick $(ARGS)

test-long: $(ready) ## Run the long tests, among them most real mounts (root) and the simulated clusters
	@$(pytest) -n auto --tier=long $(ARGS)

# Most slow tests run several nodes in real time. With more workers than processors they would starve each other.
test-slow: $(ready) ## Run the slow tests, among them most failovers (root, 15 minutes on two processors)
	@$(pytest) -n $(shell nproc) --tier=slow $(ARGS)

# A selection takes a single run, because pytest would fail in a tier that has none of its tests.
test-all: $(ready) ## Run the quick, the long and the slow tests (root, 45 minutes on two processors); ARGS selects among all of them
ifeq ($(ARGS),)
	@$(MAKE) --no-print-directory -j1 test test-long test-slow
else
	@$(pytest) -n $(shell nproc) $(ARGS)
endif

mutants: $(ready) ## Remove each safety rule in turn, and check that its test fails (root for a few); ARGS="fence" selects rules
	@$(bin)/python -m tests.mutants $(ARGS)

search: $(ready) ## Search simulated clusters for broken guarantees; ARGS="--minutes 10" or ARGS="--seed 17"
	@$(bin)/python -m tests.world $(ARGS)

simulate: $(ready) ## Simulate elections under random faults; ARGS="--seed 7" prints a timeline, ARGS=--help lists the options
	@$(bin)/python -m tests.simulation $(ARGS)

soak: $(ready) ## Run the slow tests, and the randomized ones with large budgets (many hours); SCALE=0.02 shortens them, ARGS selects tests
	@SCOUTFS_SOAK=$(SCALE) $(bin)/pytest -n auto --dist worksteal -o faulthandler_timeout=0 -m "slow or soak or hypothesis" $(ARGS)

lint: $(ready) ## Check style and types
	@$(bin)/ruff check $(sources)
	@$(bin)/ruff format --check $(sources)
	@$(bin)/mypy

format: $(ready) ## Format the code
	@$(bin)/ruff check --fix $(sources)
	@$(bin)/ruff format $(sources)

lock: ## Update scripts/constraints.txt after a change of dependencies; ARGS=--upgrade takes the newest versions
	@scripts/lock $(ARGS)

docs: ## Build the documentation as a site in build/site; ARGS=serve serves it, with search
	@scripts/docs $(ARGS)

bench: $(ready) ## Run the benchmarks and update the figures in the documents (root, an idle machine); BENCH=read runs one part
	@$(bin)/python scripts/bench/run $(if $(BENCH),--only $(BENCH)) $(ARGS)

install: ## Install for mount -t scoutfs: PREFIX=/usr/local, DESTDIR= for packagers
	@PYTHON="$(PYTHON)" PREFIX="$(PREFIX)" DESTDIR="$(DESTDIR)" scripts/install

uninstall: ## Remove the installed files
	@PREFIX="$(PREFIX)" DESTDIR="$(DESTDIR)" scripts/uninstall

deb: ## Build a Debian package into dist/, for this host's release; PYTHON=python3.15 selects its Python
	@PYTHON="$(PYTHON)" scripts/packages/deb

test-deb: ## Build, install, use, upgrade and purge the package in chroots of Debian 12 and 13 (root, 20 minutes); ARGS=trixie selects one
	@scripts/packages/test-deb $(ARGS)

test-hosts: $(ready) deb ## Inject faults into virtual hosts on iSCSI and NVMe targets (root, hours); ARGS="-k freeze" selects tests
	@scripts/test-hosts $(ARGS)

test-preempt: $(ready) ## Check coherence on a preemptible kernel, emulated by QEMU (root); ARGS go to pytest
	@scripts/test-preempt $(ARGS)

test-kernels: $(ready) ## Run the tests that mount on the kernels of Debian 12 and 13 (root, many hours); RELEASES=trixie selects one, ARGS go to pytest
	@scripts/test-kernels $(ARGS)

test-apps: $(ready) ## Run databases and other applications under faults (root, 30 minutes); ARGS="sqlite --no-intent-log" selects tests and options
	@scripts/test-apps $(ARGS)

test-kubernetes: $(ready) ## Run the Kubernetes guide on a real cluster with two kubelets (root, micromamba); ARGS go to pytest
	@scripts/test-kubernetes $(ARGS)

release-checks: $(ready) ## Run or resume all checks for a release, and write docs/conformance.md (root, an idle machine, a day); ARGS=--help lists the options
	@$(bin)/python -m tests.release $(ARGS)

rpm: ## Build an RPM package into dist/; PYTHON=python3.15 selects its Python
	@PYTHON="$(PYTHON)" scripts/packages/rpm

clean: ## Remove all build output, including .venv
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
