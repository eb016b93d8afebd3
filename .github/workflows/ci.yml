name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces and cgroups, and need an init process that reaps orphans.
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/ci-logs
