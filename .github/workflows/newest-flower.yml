# Shows whether `as_strategy` and simulated apps would work with a Flower beyond the bound in pyproject.toml.
name: Newest Flower

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  apps:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      OMP_NUM_THREADS: 1
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make setup
      - run: .venv/bin/python -m pip install --upgrade flwr
      # Simulated apps refuse an untested release, so this checkout declares the installed one as supported.
      - run: |
          release=$(.venv/bin/python -c "import flwr; print(flwr.__version__)")
          sed -i "s/^SUPPORTED = .*/SUPPORTED = \"==$release\"/" fedsim/flower/internals.py
      # Deployments also need a review of the release's routes and ports, so their tests are left out.
      - run: >-
          .venv/bin/python -m pytest -n 2 --dist loadgroup
          tests/flower/test_dropin*.py tests/flower/test_virtual_*.py tests/flower/test_app_folder.py
          tests/flower/test_flower_{examples,older,records,releases,reproducible,same}.py
