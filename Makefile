# The everyday commands. Each creates .venv if needed, from Python 3.15 or newer (PYTHON=… names another one).
# `.venv/bin/nox --list` shows all tasks; see noxfile.py.

PYTHON ?= python3
NOX := .venv/bin/nox

.PHONY: help demo shop test format docs bench clean same-python

help: ## list these targets
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "  make %-7s %s\n", $$1, $$2 }' Makefile

demo: $(NOX) ## a short tour with real processes
	@$(NOX) -s demo

shop: $(NOX) ## an example application with the console (INCIDENT=1 stages an incident first)
	@$(NOX) -s shop

test: $(NOX) ## lint, type checks and the tests that need only Python
	@$(NOX) -t test

format: $(NOX) ## regenerate the blocking classes, and format the code
	@$(NOX) -s format

docs: $(NOX) ## serve the documentation at http://127.0.0.1:8000
	@$(NOX) -s serve_docs

bench: $(NOX) ## compare with etcd and other locks; needs an idle machine
	@$(NOX) -s bench

clean: ## remove environments, caches and builds
	@rm -rf .venv .venv-* .nox .etcd build dist *.egg-info .*_cache .hypothesis .cache

# An explicit PYTHON must be the one that .venv was created from.
IDENTIFY := -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version)'
same-python:
ifneq ($(origin PYTHON),file)
	@test ! -e .venv/bin/python || test "$$(.venv/bin/python $(IDENTIFY))" = "$$($(PYTHON) $(IDENTIFY))" || \
		{ echo ".venv was not created by $(PYTHON). Run 'make clean' first, or leave PYTHON unset." >&2; exit 1; }
endif

$(NOX): constraints.txt | same-python
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 15) or sys.exit("Python 3.15 or newer is needed; set PYTHON")'
	@test -x .venv/bin/pip || $(PYTHON) -m venv .venv
	@.venv/bin/pip install --quiet --disable-pip-version-check --constraint constraints.txt nox uv
	@touch $@
