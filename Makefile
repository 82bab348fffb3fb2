# One command for each thing a newcomer wants. `make help` lists them. Meant for Debian 12 as root; packages are installed only when one is
# missing, and no daemon that a package brings is started.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# rustup puts cargo where a shell that has not been started anew does not look.
export PATH := $(PATH):$(HOME)/.cargo/bin
CARGO ?= cargo

# What the workspace is built with. RocksDB's bindings are made with libclang, which comes with clang.
BUILD_PACKAGES := gcc g++ libc6-dev make clang
# What the tests boot and run: a kernel as a process, its NFS client, and the programs that it runs.
TEST_PACKAGES := user-mode-linux qemu-system-x86 busybox-static cpio xz-utils zstd kmod nfs-kernel-server nfs-ganesha nfs-ganesha-vfs rpcbind e2fsprogs iproute2 nftables libfaketime nfs-common krb5-kdc krb5-admin-server krb5-user attr fio git python3 python3-venv sqlite3 procps chromium chromium-driver fonts-inter
# What the checks of deploy/ need installed: most of their tools are unpacked beside the build instead (deploy/tests/setup.sh).
FLEET_PACKAGES := gcc libc6-dev python3 python3-venv user-mode-linux kmod iproute2 nfs-common curl systemd util-linux diffutils qemu-system-x86 dnsmasq-base debootstrap
# What the comparison runs beside Forebay.
BENCH_PACKAGES := iproute2 iperf3 nfs-ganesha nfs-ganesha-vfs nfs-ganesha-proxy-v4
# What `forebay-benches distance` needs beside the tests' packages.
DISTANCE_PACKAGES := cachefilesd

BUILD := $(or $(CARGO_TARGET_DIR),target)
# Before cargo, in the same line: cargo itself would take three times as long to compile RocksDB.
WITH_ROCKSDB = ROCKSDB_LIB_DIR=$$(CARGO=$(CARGO) meta/rocksdb $(BUILD)/rocksdb $(1)); export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
RELEASED = $(call WITH_ROCKSDB,2);
# Lints are judged while tests are built: two commands would compile everything twice.
TESTED = $(call WITH_ROCKSDB,0) RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings__CLIPPY_HACKERY__;
DIST_TOOLS := $(BUILD)/dist-tools
# With what `make dist ARCH=…` runs a program of another architecture, to have it write its manual.
LIBC_x86_64 := libc6-amd64-cross
LIBC_aarch64 := libc6-arm64-cross
FLEET_TOOLS := $(BUILD)/fleet-tools
FLEET_FILES = $(FLEET_TOOLS)/bin/python -B deploy/tests/files/run.py $(BUILD)/debug/forebay

# $(call install,PACKAGES): nothing at all when they are there. The two commands that packages use to start their daemons are replaced
# by ones that do nothing for as long as apt runs, so neither rpcbind nor a second NFS server is left listening.
define install
missing=(); for package in $(1); do \
  [[ "$$(dpkg-query -W -f='$${db:Status-Status}' "$$package" 2>/dev/null)" == installed ]] || missing+=("$$package"); done; \
if (($${#missing[@]})); then \
  if (($$(id -u))); then echo "these packages are missing; install them, or run make as root: $${missing[*]}" >&2; exit 1; fi; \
  quiet=$$(mktemp -d); trap 'rm -rf "$$quiet"' EXIT; \
  for starter in invoke-rc.d deb-systemd-invoke; do ln -s /bin/true "$$quiet/$$starter"; done; \
  export DEBIAN_FRONTEND=noninteractive; apt-get -q update; \
  apt-get -q install -y --no-install-recommends -o "DPkg::Path=$$quiet:/usr/sbin:/usr/bin:/sbin:/bin" "$${missing[@]}"; fi
endef

.PHONY: help demo test test-fleet test-kernels pictures bench bench-distance dist licenses fmt deps-build deps-test deps-fleet deps-bench deps-dist cargo

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: deps-build ## build, serve a sample tree, read and write it over NFSv4.1, leave nothing running
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node --bin forebay
	$(BUILD)/release/forebay demo
	$(BUILD)/release/forebay demo --nodes 3

test: fmt deps-test deps-fleet ## everything CI runs; cheap things first
	chaos/check-python $(BUILD)/python-tools
	@# This builds the program as well; building it by itself would build its dependencies again, with fewer features.
	$(TESTED) $(CARGO) test --locked --workspace --all-targets --no-run
	$(TESTED) status=0; $(FLEET_FILES) || status=1; $(CARGO) test --locked --workspace --no-fail-fast || status=1; exit $$status

test-fleet: deps-test deps-fleet ## Terraform, image, units, alerts, dashboard, and nodes in a group, without AWS
	$(TESTED) $(CARGO) test --locked --workspace --all-targets --no-run
	$(FLEET_FILES)
	$(TESTED) $(CARGO) test --locked --workspace --test fleet --test image -- --include-ignored --nocapture
	$(TESTED) $(CARGO) test --locked -p forebay-deploy

test-kernels: deps-test ## every kernel suite with Linux 6.1, 6.12 and the newest, as clients and as file servers on ext4 and XFS: some hours
	@$(call install,xfsprogs)
	$(TESTED) chaos/test-kernels

pictures: deps-test ## the pictures of docs/live.md, out of a browser: a cluster of three works for ten minutes
	$(TESTED) FOREBAY_PICTURES=$(CURDIR)/docs/images $(CARGO) test --locked -p forebay-node --test live the_page

bench: deps-build deps-bench ## everything measured, beside NFS-Ganesha too: bench-results/report.md, in about ten minutes
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node --bin forebay
	$(RELEASED) $(CARGO) run --release --locked -p forebay-benches -- all

bench-distance: deps-test ## real jobs behind a distant source, beside knfsd: bench-results/report.md, in about two hours
	@$(call install,$(DISTANCE_PACKAGES))
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node --bin forebay
	$(RELEASED) $(CARGO) run --release --locked -p forebay-benches -- distance

dist: deps-build deps-dist ## packages into dist/: .deb, .rpm, archive, SBOM, checksums; ARCH=aarch64 or x86_64, else this machine's
	PATH="$(abspath $(DIST_TOOLS))/bin:$$PATH" deploy/packages/build dist $(ARCH)

licenses: cargo ## judge the licences of what ships (deny.toml), and list them: docs/licenses.md
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-deny
	$(CARGO) deny --locked check licenses bans sources
	@mkdir -p $(BUILD)
	@sed '/^|/,$$d' docs/licenses.md > $(BUILD)/licenses.md
	@printf '| Crate | Licences |\n|---|---|\n' >> $(BUILD)/licenses.md
	@$(CARGO) deny --locked list -f human -l crate | sed -E 's/^([^@]+)@[^:]*: (.*)$$/| \1 | \2 |/' | sort -u >> $(BUILD)/licenses.md
	@cp $(BUILD)/licenses.md docs/licenses.md

fmt: cargo
	@$(CARGO) fmt --version >/dev/null 2>&1 || rustup component add rustfmt
	@$(CARGO) clippy --version >/dev/null 2>&1 || rustup component add clippy
	$(CARGO) fmt --all --check

deps-build: cargo ## install what building needs, if it is not there
	@$(call install,$(BUILD_PACKAGES))

deps-test: cargo ## install what building and testing need, if it is not there
	@$(call install,$(BUILD_PACKAGES) $(TEST_PACKAGES))

deps-fleet: ## install what test-fleet runs, if it is not there
	@$(call install,$(FLEET_PACKAGES))
	@deploy/tests/setup.sh $(FLEET_TOOLS)

deps-dist:
	@$(call install,llvm python3-venv $(if $(ARCH),qemu-user $(LIBC_$(ARCH))))
	@[[ -z "$(ARCH)" ]] || rustup target add "$(ARCH)-unknown-linux-gnu"
	@python3 -m venv $(DIST_TOOLS)
	@$(DIST_TOOLS)/bin/pip install -q --disable-pip-version-check ziglang==0.17.1 cargo-zigbuild==0.24.1
	@env -u CARGO_TARGET_DIR $(CARGO) install -q --locked --root $(DIST_TOOLS) cargo-deb@3.8.0 cargo-generate-rpm@0.21.1 cargo-cyclonedx@0.5.10

deps-bench:
	@$(call install,$(BENCH_PACKAGES))

cargo:
	@command -v $(CARGO) >/dev/null || { echo "cargo is not here; see https://rustup.rs" >&2; exit 1; }
