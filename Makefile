# `make test` before every commit, `make test-all` before a release. See CONTRIBUTING.md.
#
# Everything runs in .venv, made from Python 3.11 or newer (PYTHON=… names another one). The other targets are parts of
# these two.

PYTHON ?=
BIN := .venv/bin
CHECKS := tools/run_checks.sh
export JOBS ?= 2
export SCHEDULES ?= 2000
export RECIPES ?=
MINUTES ?= 20

.DEFAULT_GOAL := help
.PHONY: help test test-all ci prepare prepare-all format lint types style unit conformance core etcd releases process integrations console screenshots installations slow cluster matrix sim schedules soak pythons windows macos portability etcd-tests docs docs-serve dist constraints bench kubernetes deployment demo shop protos clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

TEST := lint types unit conformance core
MORE := docs etcd process integrations console installations oldest pythons slow load cluster releases sim portability windows macos

test: prepare ## what finds most mistakes: lint, types, unit tests, conformance, killed processes (needs only Python)
	@BACKGROUND=types $(CHECKS) $(TEST)

test-all releases: export OLDER ?= etcd36,etcd35,etcd34
test-all: prepare-all ## everything (an hour on two cores)
	@$(CHECKS) $(TEST) $(MORE) etcd-tests matrix schedules

# The checks in the background only compute, while most others wait for servers.
ci: export OLDER = etcd34
ci: prepare-all ## what .ci/run runs: every check that guards a promise
	@BACKGROUND="types etcd-build sim portability" $(CHECKS) $(TEST) etcd-build $(MORE) etcd-tests

prepare: ## .venv with all Python packages
	@PYTHON="$(PYTHON)" tools/prepare.sh

prepare-all: ## also etcd, built with Go
	@PYTHON="$(PYTHON)" tools/prepare.sh all

format: prepare ## format the code
	@$(BIN)/ruff format . && $(BIN)/ruff check --fix .

lint: prepare ## format and lint
	@$(CHECKS) lint

types: prepare ## mypy and pyright
	@$(CHECKS) types

style: prepare ## lengths, layers, exports, parity
	@$(CHECKS) style

unit: prepare ## all tests without servers and processes
	@$(CHECKS) unit

conformance: prepare ## the wire protocol and the recipes, on the bundled server
	@$(CHECKS) conformance

core: prepare ## the most important process tests
	@$(CHECKS) core

etcd: prepare-all ## conformance on the newest etcd, and with etcdctl
	@$(CHECKS) etcd

releases: prepare-all ## the same with etcd 3.6, 3.5 and 3.4
	@$(CHECKS) releases

process: prepare-all ## processes that are killed, forked and restarted
	@$(CHECKS) core process

integrations: prepare-all ## integration x (works, holder killed, server restarted, clean shutdown), as a table
	@$(CHECKS) integrations

console: prepare-all ## the web console, in Chromium, on the bundled server and on etcd
	@$(CHECKS) console

screenshots: prepare ## every page of the console in light, dark and narrow, into build/screenshots (needs chromium)
	@$(BIN)/python -m tools.console_screenshots

installations: prepare-all ## each extra on its own, and the oldest allowed versions
	@$(CHECKS) installations oldest

slow: prepare-all ## those that take longer: load, full disks, clusters
	@$(CHECKS) slow load

cluster: prepare-all ## some recipes on three members that are killed and restarted meanwhile
	@$(CHECKS) cluster

matrix: prepare-all ## every recipe x blocking/asyncio x server x what may happen, as a table (RECIPES="lock registry")
	@$(CHECKS) matrix

sim: prepare ## every recipe, the consensus and whole members on a simulated network
	@$(CHECKS) sim

schedules: prepare ## more simulated schedules of each (SCHEDULES=2000)
	@$(CHECKS) schedules

soak: prepare ## three members under load and kills: flat memory, linearizable, no lease lost (MINUTES=20)
	@$(BIN)/python -m tests.e2e.load.soak --minutes $(MINUTES)

pythons: prepare ## start methods, exit, TLS and README on Python 3.12 to 3.14, with the oldest dependencies
	@$(CHECKS) pythons

windows: prepare ## the portable tests on a Windows build of Python (needs wine, binutils and micromamba)
	@$(CHECKS) windows

macos: prepare ## the portable tests on an imitation of macOS
	@$(CHECKS) macos

portability: prepare ## types for macOS and Windows, the GitHub workflow, a clone without symlinks
	@$(CHECKS) portability

etcd-tests: prepare-all ## a selection of etcd's own tests, with this server in place of etcd (2 minutes)
	@$(CHECKS) etcd-tests

docs: prepare ## the documentation site, into build/site; fails on any warning
	@$(CHECKS) docs

docs-serve: prepare ## show the site at http://127.0.0.1:8000, and rebuild it on changes
	@$(BIN)/python -m zensical serve

dist: prepare ## the sdist, and the wheel built from it, into dist/
	@rm -rf dist && $(BIN)/uv build --quiet --python $(BIN)/python && $(BIN)/twine check --strict dist/*

constraints: ## update constraints.txt after a change to pyproject.toml (UPGRADE=1: to the newest versions)
	@$(BIN)/uv pip compile --quiet --universal --python-version 3.11 --all-extras --no-annotate $(if $(UPGRADE),--upgrade) \
		--custom-compile-command "make constraints" --output-file constraints.txt pyproject.toml

bench: ## compare with etcd and other locks, and update docs/performance.md; needs an idle machine (SUITES="locks")
	@PYTHON="$(PYTHON)" tools/prepare.sh bench && $(BIN)/python -m benchmarks $(SUITES)

kubernetes: prepare-all ## an unmodified Kubernetes API server on coord and on etcd: works, speed, leader killed
	@$(BIN)/python -m tests.e2e.kubernetes

deployment: prepare-all ## lint the files in deploy/, and run their commands
	@$(BIN)/python -m pytest -q tests/e2e/server/test_deployment.py

demo: ## a tour: what coord does, on a server of its own
	@PYTHON="$(PYTHON)" tools/prepare.sh library && $(BIN)/python tools/demo.py

shop: ## an example of several programs, with the console: examples/shop
	@PYTHON="$(PYTHON)" tools/prepare.sh examples && cd examples/shop && COORD_LOCAL=1 PATH="$(CURDIR)/$(BIN):$$PATH" honcho start --port 8000

protos: ## regenerate the protobuf messages
	@tools/generate_protos.sh

clean: ## remove environments, caches and builds
	@rm -rf .venv .venv-* .etcd build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
