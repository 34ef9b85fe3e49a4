# What every change has to pass.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          # Some tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare-runner
      - run: .ci/run
