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
      image: rust:1.100-bookworm
      # The tests create namespaces and cgroups, and need an init process that reaps orphans.
      options: --privileged --init --cgroupns=host
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
      - uses: actions/upload-artifact@v7
        with:
          name: site
          path: target/site/html
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: target/ci-logs

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - name: Run the README's commands, with nothing installed first
        run: |
          cargo run --release -- run mandelbrot
          file mandelbrot.png | grep 'PNG image'
          cargo test --workspace
      - run: cargo test --workspace --test cli
      - run: cargo install --locked --path titan-cli
      - name: Run kernels and commands
        run: |
          titan hosts --local
          titan run mandelbrot --size 32x32 -o image.png
          .ci/check-image image.png
          titan map --detach --managers local -i {} -o {}.copy cp {} {}.copy ::: image.png
          titan attach
          cmp image.png image.png.copy
