name: ci

on:
  push:
    branches: [main]
  pull_request:

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

permissions:
  contents: read

# A new compiler adds lints and changes instruction counts, so it is adopted in a commit of its own.
env:
  RUSTUP_TOOLCHAIN: 1.100.1

defaults:
  run:
    shell: bash

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy
      - run: bash .ci/run

  native:
    strategy:
      fail-fast: false
      matrix:
        include:
          - runner: ubuntu-24.04-arm
            packages: --workspace
          - runner: macos-15
            packages: --workspace
          - runner: windows-2025
            packages: -p hardlog -p hardlog-raft -p hardlog-kv -p wal-tool -p hardlog-raft-rs -p hardlog-openraft
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # Before protoc is installed, because this must need only Rust and a C compiler.
      - if: runner.os != 'Windows'
        run: cargo test --locked
      # The build script of raft-rs accepts only protoc 3.x, and bundles none for Apple silicon.
      - if: runner.os == 'macOS'
        run: |
          curl -fsSL -o "$RUNNER_TEMP/protoc.zip" https://github.com/protocolbuffers/protobuf/releases/download/v21.12/protoc-21.12-osx-aarch_64.zip
          unzip -q "$RUNNER_TEMP/protoc.zip" -d "$RUNNER_TEMP/protoc"
          echo "PROTOC=$RUNNER_TEMP/protoc/bin/protoc" >> "$GITHUB_ENV"
      - run: .ci/full ${{ matrix.packages }}

  # 32 bits, and big-endian: the engine's tests, and logs that were written elsewhere.
  foreign:
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: i686-unknown-linux-gnu
            gcc: i686-linux-gnu
            libc: i386
          - target: s390x-unknown-linux-gnu
            gcc: s390x-linux-gnu
            libc: s390x
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      CARGO_BUILD_TARGET: ${{ matrix.target }}
      CARGO_TARGET_I686_UNKNOWN_LINUX_GNU_LINKER: i686-linux-gnu-gcc
      CARGO_TARGET_S390X_UNKNOWN_LINUX_GNU_LINKER: s390x-linux-gnu-gcc
      CARGO_TARGET_S390X_UNKNOWN_LINUX_GNU_RUNNER: qemu-s390x
      HARDLOG_TEST_EFFORT: full
      # Runs without that system's libraries.
      RUSTFLAGS: -Ctarget-feature=+crt-static
    steps:
      - uses: actions/checkout@v7
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends gcc-${{ matrix.gcc }} libc6-dev-${{ matrix.libc }}-cross qemu-user
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target ${{ matrix.target }}
      - run: cargo test --locked --profile ci -p hardlog --lib -- --include-ignored
      - run: cargo test --locked --profile ci -p hardlog-tests --test all compat
      - run: cargo check --locked -p hardlog-raft

  minimums:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/minimums

  outside:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends protobuf-compiler
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy
      - run: .ci/outside

  freebsd:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/systems x86_64-unknown-freebsd -p hardlog -p hardlog-raft -p hardlog-kv -p wal-tool -p hardlog-raft-rs -p hardlog-openraft -p raft-lab
