name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A push to a pull request cancels its earlier run. Every commit that is pushed to main is tested.
concurrency:
  group: ci-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

env:
  # Each job builds once, so incremental state would only fill the runner's disk.
  CARGO_INCREMENTAL: 0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # scheduled.yml has the same container and setup.
    container:
      # Debian 12, as root, with the rust-version of Cargo.toml.
      image: rust:1.95-bookworm
      # The tests need network namespaces, mounts, tap devices and ptrace, and an init that reaps killed nodes.
      # User-Mode Linux maps its memory from /dev/shm, which Docker would make small and noexec.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=8g
      # The tests export these directories, and the container's overlayfs has no filehandles.
      volumes:
        - /tmp
        - /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Set up Git and Rust
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - run: .ci/run
      - name: Upload the logs of failed tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: target/test-logs
          if-no-files-found: ignore
