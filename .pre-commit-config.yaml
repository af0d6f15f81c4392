# The hooks use the tools in .venv (`nox -s hooks`), so they run the same versions as `make test`.
repos:
  - repo: local
    hooks:
      - id: generate
        name: regenerate the blocking classes
        entry: .venv/bin/python -m tools.generate
        language: system
        files: ^(coord|recipes|tools/generate)/.*\.py$
        pass_filenames: false
      - id: format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
        require_serial: true
      - id: lint
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
        require_serial: true
      - id: imports
        name: import contracts
        entry: .venv/bin/lint-imports --no-logo --no-cache
        language: system
        files: ^(coord|recipes|integrations)/.*\.py$
        pass_filenames: false
