#!/bin/bash
# Runs Python with an imitation of macOS; see tools/macos/sitecustomize.py.
#
#   tools/macos.sh -m pytest tests/recipes        the arguments are those of python
set -euo pipefail

cd "$(dirname "$0")/.."
PYTHONPATH="$PWD/tools/macos" exec .venv/bin/python "$@"
