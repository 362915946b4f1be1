# pip install pre-commit && pre-commit install
repos:
  - repo: local
    hooks:
      - id: lint
        name: format, lint, types
        entry: ./dev lint
        language: system
        pass_filenames: false
