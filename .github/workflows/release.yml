# Runs the release gate on a tag, and publishes the files if every part has passed. See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

defaults:
  run:
    # Naming the shell switches on `pipefail`.
    shell: bash

env:
  TAG: ${{ github.ref_name }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          # The gate builds earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare-runner
      - id: list
        run: tools/release --tag "$TAG" --list | .github/matrix build cross-build
      - run: tools/release --tag "$TAG" build cross-build
      # An artifact loses the executable bit of its files, but an archive within the artifact keeps it.
      - run: tar -cf target/build.tar target/dist target/release-gate
      - uses: actions/upload-artifact@v7
        with:
          name: build
          path: target/build.tar
          if-no-files-found: error
          overwrite: true
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: record-build
          path: target/release-gate/*build.*
          overwrite: true

  part:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.build.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare-runner
      - uses: actions/download-artifact@v8
        with:
          name: build
          path: target
      - run: tar -xf target/build.tar
      - run: tools/release --tag "$TAG" "$PART"
        env:
          PART: ${{ matrix.part }}
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: record-${{ matrix.part }}
          path: target/release-gate/${{ matrix.part }}.*
          # A job that is run again replaces the record of its failure.
          overwrite: true

  report:
    needs: part
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare-runner
      - uses: actions/download-artifact@v8
        with:
          name: build
          path: target
      - run: tar -xf target/build.tar
      - uses: actions/download-artifact@v8
        with:
          pattern: record-*
          merge-multiple: true
          path: target/release-gate
      - run: tools/release --tag "$TAG" --report
      - uses: actions/upload-artifact@v7
        with:
          name: publish
          path: target/dist/publish
          if-no-files-found: error
          overwrite: true

  # Only this job may write to the repository, and it runs no code of the project or of its dependencies.
  publish:
    needs: report
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: publish
          path: publish
      - run: gh release create "$TAG" --verify-tag --title "QSFS $TAG" --notes-file publish/report.md publish/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
