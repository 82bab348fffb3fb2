name: Scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Each job builds once, so incremental state would only fill the runner's disk.
  CARGO_INCREMENTAL: 0

jobs:
  test:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: test-long
            command: make test-long
          - name: fresh-seeds
            command: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # ci.yml gives the reasons for these settings.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=8g
      volumes:
        - /tmp
        - /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # `make test-long` builds the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Set up Git and Rust
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # Each run has its own thousand seeds, and a re-run repeats them.
      - name: Choose the seeds
        if: matrix.name == 'fresh-seeds'
        run: |
          for name in FOREBAY_SEED FOREBAY_RING_SEED FOREBAY_SIMULATION_SEED FOREBAY_HOLDERS_SEED FOREBAY_FUZZ_SEED FOREBAY_CHAOS_SEED; do
            echo "$name=$((GITHUB_RUN_NUMBER * 1000))"
          done | tee -a "$GITHUB_ENV"
          echo "FOREBAY_RING_SEEDS=$((GITHUB_RUN_NUMBER * 1000 + 199))" | tee -a "$GITHUB_ENV"
      - run: ${{ matrix.command }}
      - name: Upload the logs of failed tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.name }}-logs
          path: target/test-logs
          if-no-files-found: ignore

  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Simulate 300 fresh seeds
        shell: bash
        run: |
          first=$((GITHUB_RUN_NUMBER * 1000))
          for ((seed = first; seed < first + 300; seed++)); do
            make --silent simulate ARGS="--seed $seed" || {
              echo "::error::To repeat the failure: make simulate ARGS=\"--seed $seed --trace\""
              exit 1
            }
          done

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories licenses bans sources
