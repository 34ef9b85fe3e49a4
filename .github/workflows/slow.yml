# The whole slow tier, with one job for each part.
name: Slow tier

on:
  schedule:
    - cron: "23 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # Naming the shell switches on `pipefail`.
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: .ci/slow --list | .github/matrix

  part:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          # Some tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare-runner
      - run: .ci/slow "$PART"
        env:
          PART: ${{ matrix.part }}
