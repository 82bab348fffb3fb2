# Build, test and packaging targets; `make help` lists them. Run as root on Debian 12. Missing packages are installed
# without starting their daemons.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# After a fresh rustup installation, cargo is not yet on the current shell's PATH.
export PATH := $(PATH):$(HOME)/.cargo/bin
CARGO ?= cargo

# Build dependencies. RocksDB's bindings are generated with libclang, which comes with clang.
BUILD_PACKAGES := gcc g++ libc6-dev make clang
# Test dependencies: guest kernels with their NFS client, file servers, and the programs that the tests run.
TEST_PACKAGES := user-mode-linux qemu-system-x86 busybox-static cpio xz-utils zstd kmod nfs-kernel-server nfs-ganesha nfs-ganesha-vfs rpcbind e2fsprogs xfsprogs iproute2 nftables conntrack libfaketime nfs-common autofs krb5-kdc krb5-admin-server krb5-user acl attr nfs4-acl-tools fio git rsync python3 python3-venv sqlite3 procps haproxy keepalived chromium chromium-driver fonts-inter
# Dependencies of the deploy/ tests. deploy/tests/setup.sh unpacks most of their tools into the build directory.
FLEET_PACKAGES := gcc libc6-dev python3 python3-venv user-mode-linux kmod iproute2 nfs-common curl systemd util-linux diffutils qemu-system-x86 dnsmasq-base debootstrap
# Additional dependencies of the container test. deploy/tests/setup-containers.sh fetches Kubernetes and Helm.
CONTAINER_PACKAGES := buildah runc openssl ca-certificates
# Servers and tools for the comparison benchmarks.
BENCH_PACKAGES := iproute2 nftables conntrack iperf3 nfs-ganesha nfs-ganesha-vfs nfs-ganesha-proxy-v4
# Additional dependencies of `forebay-benches distance` and `applications`.
DISTANCE_PACKAGES := cachefilesd samtools iverilog squashfs-tools

BUILD := $(or $(CARGO_TARGET_DIR),target)
# Prefix for cargo commands that prebuilds RocksDB, which cargo would take three times as long to compile.
WITH_ROCKSDB = ROCKSDB_LIB_DIR=$$(CARGO=$(CARGO) meta/rocksdb $(BUILD)/rocksdb $(1)); export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
RELEASED = $(call WITH_ROCKSDB,2);
# Clippy runs while the tests are built, because a separate run would compile everything twice.
TESTED = $(call WITH_ROCKSDB,0) RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings__CLIPPY_HACKERY__;
# Many tests wait much of the time, so the queue has two slots for each processor.
NEXTEST = $(CARGO) nextest run --locked $(if $(CRATE),-p forebay-$(CRATE),--workspace) -j $$((2 * $$(nproc))) \
  --config 'target."cfg(all())".runner=["$(CURDIR)/chaos/run-test"]'
# The test programs that `make check` runs beside the unit tests.
QUICK := protocol cache structure documents
# Randomised and exhaustive tests, which `make check` leaves to `make test`.
SLOW := histories|checker_detects|cancellation::|simulation|never_stale|ram_usage|snapshot_round|stored_rows|concurrent_listings|stable_entries
DIST_TOOLS := $(BUILD)/dist-tools
# C libraries that let `make dist ARCH=…` run a foreign binary to generate its man pages.
LIBC_x86_64 := libc6-amd64-cross
LIBC_aarch64 := libc6-arm64-cross
FLEET_TOOLS := $(BUILD)/fleet-tools

# $(call install,PACKAGES): installs those that are missing. While apt runs, the two commands that start daemons are
# replaced by no-ops, so neither rpcbind nor a second NFS server is left listening.
define install
missing=(); for package in $(1); do \
  [[ "$$(dpkg-query -W -f='$${db:Status-Status}' "$$package" 2>/dev/null)" == installed ]] || missing+=("$$package"); done; \
if (($${#missing[@]})); then \
  if (($$(id -u))); then echo "missing packages (install them, or run make as root): $${missing[*]}" >&2; exit 1; fi; \
  quiet=$$(mktemp -d); trap 'rm -rf "$$quiet"' EXIT; \
  for starter in invoke-rc.d deb-systemd-invoke; do ln -s /bin/true "$$quiet/$$starter"; done; \
  export DEBIAN_FRONTEND=noninteractive; apt-get -q update; \
  apt-get -q install -y --no-install-recommends -o "DPkg::Path=$$quiet:/usr/sbin:/usr/bin:/sbin:/bin" "$${missing[@]}"; fi
endef

.PHONY: help demo check check-unlocked test test-long build-tests test-fleet test-kernels pictures simulate nextest bench bench-distance farm-day figures dist licenses fmt deps-build deps-test deps-fleet deps-containers deps-bench deps-dist cargo

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: deps-build ## build Forebay quickly and run the demo, with one node and with three
	$(call WITH_ROCKSDB,0); $(CARGO) build --release --locked --config .config/demo.toml -p forebay-node --bin forebay
	$(BUILD)/release/forebay demo
	$(BUILD)/release/forebay demo --nodes 3

# One crate has fewer features in its dependencies than the workspace, so its first check builds those once more.
check: fmt nextest deps-test ## check formatting and lints, and run the quick unit, protocol and cache tests; CRATE=cache builds only that crate
	$(TESTED) $(NEXTEST) $(if $(CRATE),--no-tests=warn,--lib $(addprefix --test ,$(QUICK))) \
	  -E '(kind(lib) $(foreach name,$(QUICK),| binary(/^$(name)$$/))) - test(/$(SLOW)/)'

ifdef ONLY
test: build-tests
	$(if $(findstring containers,$(ONLY))$(findstring deploy_files,$(ONLY)),$(MAKE) deps-containers)
	$(TESTED) $(NEXTEST) --ignore-default-filter $(ONLY)
else
test: fmt build-tests ## run all CI checks; ONLY=NAME runs only the tests whose names contain NAME, of either tier
	$(TESTED) status=0; $(CARGO) test -q --locked --workspace --doc || status=1; $(NEXTEST) || status=1; exit $$status
endif

# `cargo install` and programs that use these crates ignore Cargo.lock.
check-unlocked: deps-build ## check that the workspace compiles with the newest dependencies that it allows
	rm -rf $(BUILD)/unlocked/source; mkdir -p $(BUILD)/unlocked/source
	git ls-files -z -- ':!Cargo.lock' | xargs -0 cp -p --parents -t $(BUILD)/unlocked/source
	$(call WITH_ROCKSDB,0); $(CARGO) check --workspace --manifest-path $(BUILD)/unlocked/source/Cargo.toml --target-dir $(BUILD)/unlocked

test-long: build-tests deps-containers $(if $(ONLY),,check-unlocked) ## run the other tests: repeats on more kernels, real servers, Terraform, containers, and upgrade and rollback
	$(TESTED) FOREBAY_PREVIOUS=$${FOREBAY_PREVIOUS:-$$(CARGO=$(CARGO) chaos/previous-release $(BUILD)/previous)}; \
	  export FOREBAY_PREVIOUS; $(NEXTEST) --ignore-default-filter -E 'not default()' $(ONLY)

# The packages are installed while the compiler runs.
build-tests: nextest deps-build
	@mkdir -p $(BUILD)
	{ $(MAKE) deps-test deps-fleet && chaos/check-python $(BUILD)/python-tools; } >$(BUILD)/deps.log 2>&1 & \
	  $(TESTED) status=0; $(CARGO) test --locked --workspace --all-targets --no-run || status=1; \
	  wait $$! || { cat $(BUILD)/deps.log; exit 1; }; exit $$status

test-fleet: build-tests deps-containers ## test Terraform, the image, containers, units, alerts, dashboard and Auto Scaling, without AWS
	$(TESTED) $(NEXTEST) --ignore-default-filter -E 'test(/^(deploy_files|fleet)::/) | package(forebay-deploy)'
	$(TESTED) $(NEXTEST) --run-ignored only --no-capture -E 'test(/^image::/)'

test-kernels: build-tests ## run the kernel suites on Linux 6.1, 6.12 and the latest, as client and as server on ext4 and XFS (several hours)
	$(TESTED) chaos/test-kernels

pictures: build-tests ## regenerate the screenshots of docs/live.md (ten minutes)
	$(TESTED) FOREBAY_PICTURES=$(CURDIR)/docs/images $(CARGO) test --locked --workspace --test nodes -- \
	  --test-threads=1 the_page problems_of_sources

simulate: deps-build ## build the cluster simulation with optimisation, and run it with ARGS, such as ARGS="--seed 7 --trace"
	$(call WITH_ROCKSDB,0); $(CARGO) run --release --locked -p forebay-simulation -- $(ARGS)

bench: deps-build deps-bench ## run the benchmarks, including NFS-Ganesha, into bench-results/report.md (about ten minutes)
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node --bin forebay
	$(RELEASED) $(CARGO) run --release --locked -p forebay-benches -- all

bench-distance: deps-test ## benchmark real jobs with a distant source against knfsd, into bench-results/report.md (about two hours)
	@$(call install,$(DISTANCE_PACKAGES))
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node --bin forebay
	$(RELEASED) $(CARGO) run --release --locked -p forebay-benches -- distance

farm-day: deps-test ## run a day of a farm in 30 minutes, into bench-results/farm-day/; takes ARGS, such as ARGS="--seed 2"
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node -p forebay-benches --bin forebay --bin forebay-benches
	$(BUILD)/release/forebay-benches farm-day $(ARGS)

figures: deps-test deps-bench ## measure this commit, and regenerate the tables and charts of benches/README.md (100 minutes after the build)
	@$(call install,$(DISTANCE_PACKAGES))
	$(RELEASED) $(CARGO) build --release --locked -p forebay-node -p forebay-benches --bin forebay --bin forebay-benches
	$(BUILD)/release/forebay-benches figures

dist: deps-build deps-dist ## build .deb, .rpm, archive, container image, SBOM and checksums into dist/; ARCH=aarch64 or x86_64 (default: this machine's)
	PATH="$(abspath $(DIST_TOOLS))/bin:$$PATH" deploy/packages/build dist $(ARCH)

licenses: cargo ## check dependency licences against deny.toml
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-deny
	$(CARGO) deny --locked check licenses bans sources

fmt: cargo
	@$(CARGO) fmt --version >/dev/null 2>&1 || rustup component add rustfmt
	@$(CARGO) clippy --version >/dev/null 2>&1 || rustup component add clippy
	$(CARGO) fmt --all --check

nextest: deps-build
	@$(CARGO) nextest --version >/dev/null 2>&1 || env -u CARGO_TARGET_DIR $(CARGO) install --debug --locked cargo-nextest@0.9.143

deps-build: cargo ## install missing build dependencies
	@$(call install,$(BUILD_PACKAGES))

deps-test: cargo ## install missing build and test dependencies
	@$(call install,$(BUILD_PACKAGES) $(TEST_PACKAGES))

deps-fleet: ## install missing dependencies of test-fleet
	@$(call install,$(FLEET_PACKAGES))
	@deploy/tests/setup.sh $(FLEET_TOOLS)

deps-containers: deps-fleet ## install missing dependencies of the container test
	@$(call install,$(CONTAINER_PACKAGES))
	@deploy/tests/setup-containers.sh $(BUILD)/container-tools

deps-dist:
	@$(call install,buildah llvm python3-venv $(if $(ARCH),qemu-user $(LIBC_$(ARCH))))
	@[[ -z "$(ARCH)" ]] || rustup target add "$(ARCH)-unknown-linux-gnu"
	@python3 -m venv $(DIST_TOOLS)
	@$(DIST_TOOLS)/bin/pip install -q --disable-pip-version-check ziglang==0.17.1 cargo-zigbuild==0.24.1
	@env -u CARGO_TARGET_DIR $(CARGO) install -q --locked --root $(DIST_TOOLS) cargo-deb@3.8.0 cargo-generate-rpm@0.21.1 cargo-cyclonedx@0.5.10

deps-bench:
	@$(call install,$(BENCH_PACKAGES))

cargo:
	@command -v $(CARGO) >/dev/null || { echo "cargo not found; see https://rustup.rs" >&2; exit 1; }
