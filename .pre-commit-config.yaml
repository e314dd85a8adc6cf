# The hooks run the locked tools in .venv, so they use the same versions as `make lint` and CI.
# Run `make lint` once to create .venv, and then run `pre-commit install`.
repos:
  - repo: local
    hooks:
      # Without --force-exclude, ruff would also process the generated files that pre-commit passes to it.
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      # These two tools check the whole package, because a change can break a module that imports it.
      - id: lint-imports
        name: lint-imports
        entry: .venv/bin/lint-imports
        language: system
        files: ^(edgekube/.*\.pyi?|pyproject\.toml)$
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        files: ^(edgekube/.*\.pyi?|pyproject\.toml)$
        pass_filenames: false
