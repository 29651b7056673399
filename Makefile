# There are two builds of the binary (docs/internals/adr/0002-build-profiles.md). `dev` compiles quickly, and `run`, `install` and
# the tests use it unless PROFILE=dist is given. `dist` is fully optimized, and releases, images and benchmarks always
# use it. PGO=1 replaces both by `dist` with profile-guided optimization.
OPTIMIZED_PROFILE := $(if $(filter 1,$(PGO)),pgo,dist)
PROFILE ?= $(if $(filter 1,$(PGO)),pgo,dev)
# Always the checkout's own directory: in a shared one, another checkout could replace the binary under a running test.
override export CARGO_TARGET_DIR := $(CURDIR)/target
BINARY := $(CARGO_TARGET_DIR)/$(patsubst dev,debug,$(PROFILE))/trunkline
OPTIMIZED := $(CARGO_TARGET_DIR)/$(OPTIMIZED_PROFILE)/trunkline
TEST := TRUNKLINE_BIN="$(BINARY)" cargo test --locked
# The optimized simulator takes minutes to compile and runs about three times as fast.
SIMULATE := cargo run --locked $(if $(filter dev,$(PROFILE)),,--release) -p trunkline-simulation
BENCH = "$(CARGO_TARGET_DIR)/dist/trunkline-bench" --binary "$(or $(BIN),$(OPTIMIZED))"
# Runs Cargo in one of the separate workspaces. Usage: $(call OTHER_CARGO,SUBCOMMAND,DIRECTORY).
OTHER_CARGO = CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)/compare" CARGO_BUILD_BUILD_DIR="$(CARGO_TARGET_DIR)/compare/build" \
	cargo $(1) --locked --manifest-path $(2)/Cargo.toml
COMPARE_CARGO = $(call OTHER_CARGO,$(1),tools/compare)
# The protocols of the last release, against which `buf breaking` checks proto/.
PROTO_BASELINE := tests/lint/proto-baseline.binpb

PREFIX ?= $(HOME)/.local
DATA ?= ./data
WAN ?= real
SEEDS ?= 200

.DEFAULT_GOAL := help
.PHONY: help setup build build-optimized run install dist clean image up smoke drill three-machines down test test-api test-slow \
	test-all chaos soak test-kubernetes sim mutants fuzz verify format lint clippy doc tidy manifests deny advisories alerts \
	build-google-rust test-compare bench profile plan reference proto-baseline faults picture

help:
	@awk -F ':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z-]+:.*## / {printf "  make %-19s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

##@ Build and run

setup: ## Install the tools that the build needs, or name the missing ones
	@deploy/setup

build: setup ## Build the binary (PROFILE=dist: fully optimized)
	@deploy/build $(PROFILE)

build-optimized: setup
	@deploy/build $(OPTIMIZED_PROFILE)

run: build ## Start three datacenters on this machine (DATA=./data WAN=real|150ms|none; PROBE=1: also measure the SLOs)
	@exec "$(BINARY)" dev --data "$(DATA)" --wan $(WAN) $(if $(filter 1,$(PROBE)),--probe)

install: build ## Copy the binary to ~/.local/bin (PREFIX=/usr/local; PROFILE=dist for production)
	mkdir -p "$(PREFIX)/bin"
	install -m 755 "$(BINARY)" "$(PREFIX)/bin/trunkline"

dist: build-optimized ## Write a release tarball and its checksum to dist/
	@deploy/package "$(OPTIMIZED)" dist

clean: ## Delete target/ and dist/; the compiled RocksDB stays in ~/.cache/trunkline
	cargo clean
	rm -rf dist

##@ Containers

image: build-optimized ## Build the container images; works without a registry
	deploy/image "$(OPTIMIZED)"

up: ## Start three datacenters in containers, with TLS and tokens (WAN=real|150ms|none; FULL=1: the production number of nodes)
	@FULL=$(FULL) WAN=$(WAN) deploy/compose/all up

smoke: ## Push in one container datacenter and pop in the others
	@deploy/compose/all smoke

drill: setup ## Under load: lose a datacenter or machine, upgrade, rotate the CA, resize, restore a backup (ONLY=1,3 RATE=100)
	@$(if $(or $(if $(ONLY),,all),$(findstring 3,$(ONLY))),deploy/earlier)
	@ONLY=$(ONLY) RATE=$(RATE) SLOW=$(SLOW) deploy/compose/all drill

three-machines: ## Run one datacenter per Docker daemon, as root, and cut the power of one (FULL=1)
	@FULL=$(FULL) tests/compose/three-machines

down: ## Stop the containers and keep their data (WIPE=1: delete it)
	@WIPE=$(WIPE) deploy/compose/all down

##@ Tests

test: build ## Run the unit, conformance, simulator and integration tests
	$(TEST) --workspace -- --skip slow::

test-api: build ## Test the binary from outside with stock grpcio, in plaintext and with TLS through HAProxy (ARGS="-k seek")
	TRUNKLINE_BIN="$(BINARY)" tests/api/run $(ARGS)

build-google-rust:
	$(call OTHER_CARGO,build,tests/google-rust)

test-slow: build build-google-rust ## Install Prometheus, Chromium, SeaweedFS and Google's Rust client, and run the tests that need them
	@deploy/setup prometheus chromium curl
	$(TEST) -p trunkline-integration --test integration slow::
	TRUNKLINE_BIN="$(BINARY)" TRUNKLINE_GOOGLE_RUST="$(CARGO_TARGET_DIR)/compare/debug/trunkline-google-rust" \
		tests/api/run operability/in_chromium.py operability/on_s3.py google_pubsub/with_rust.py

test-compare: ## Run the unit tests of tools/compare
	$(call COMPARE_CARGO,test)

test-all: test test-api test-slow test-compare alerts sim ## Run `test`, `test-api`, `test-slow`, `test-compare`, `alerts` and `sim`

chaos: build ## Run real processes under load and random faults, as root, and check what the clients saw (MINUTES=2 SEED=n)
	TRUNKLINE_BIN="$(BINARY)" tests/chaos/run --minutes $(or $(MINUTES),2) $(if $(SEED),--seed $(SEED))

soak: $(if $(BIN),,build-optimized) ## Compress 100 days of storage into an hour (MINUTES=5: a trial; BIN=path)
	TRUNKLINE_BIN="$(or $(BIN),$(OPTIMIZED))" tests/soak/run soak $(if $(MINUTES),--minutes $(MINUTES)) $(ARGS)

test-kubernetes: build ## Run the Helm chart on a local Kubernetes node, as root: delete pods and upgrade under load (FROM=earlier binary)
	tests/kubernetes/run "$(BINARY)" $(FROM)

sim: ## Simulate a whole cluster under faults (SEEDS=200; RESIZE=1: while resizing; PROFILE=dist for long runs), or replay one seed and print its history (SEED=n)
	@$(SIMULATE) --bin sim -- $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(if $(RESIZE),--resize)

mutants: ## Check that the simulator catches deliberate bugs, and write docs/internals/mutants.md
	@$(SIMULATE) --bin mutants -- --table docs/internals/mutants.md

fuzz: setup ## Fuzz every RPC and decoder (CASES=1000000 TARGETS=public,disk; KEEP=1: update the corpus; REPLAY=file: repeat a fault)
	@CASES=$(CASES) TARGETS=$(TARGETS) KEEP=$(KEEP) REPLAY=$(REPLAY) tests/fuzz/run

##@ Static checks

verify: format lint clippy doc tidy manifests deny alerts ## Run all static checks

format:
	cargo fmt --all --check
	cargo fmt --check --manifest-path tools/compare/Cargo.toml
	cargo fmt --check --manifest-path tests/google-rust/Cargo.toml
	tests/lint/run ruff format --no-cache --check clients/python

lint: ## Check spelling, proto/, the GitHub workflows and the Python package with typos, buf, actionlint, ruff and mypy
	@tests/lint/run typos
	@tests/lint/run buf lint
	@tests/lint/run buf breaking --against $(PROTO_BASELINE) || \
		{ echo "This breaks upgrades from the baseline. If that is intended, run 'make proto-baseline'." >&2; exit 1; }
	@tests/lint/run actionlint .github/workflows/*.yml
	@tests/lint/run ruff check --no-cache clients/python
	@tests/lint/run mypy --strict --cache-dir "$(CARGO_TARGET_DIR)/mypy" clients/python/src

clippy: setup
	cargo clippy --locked --workspace --all-targets -- -D warnings
	$(call COMPARE_CARGO,clippy) --all-targets -- -D warnings

doc: setup ## Build the Rust API documentation into target/doc, and fail on warnings
	RUSTDOCFLAGS="--cfg tokio_unstable -D warnings" cargo doc --locked --workspace --no-deps

tidy: ## Check the repository's conventions (tests/tidy)
	$(TEST) -p trunkline-tidy

manifests: build ## Check the Helm chart, also with the plan's values, and the Compose and systemd files
	cargo build --quiet --locked -p trunkline-capacity
	@TRUNKLINE_BIN="$(BINARY)" PLAN_BIN="$(CARGO_TARGET_DIR)/debug/plan" tests/manifests/run

deny: ## Check the licenses and sources of the dependencies with cargo-deny
	@tests/lint/run cargo-deny --locked check --hide-inclusion-graph bans licenses sources
	@tests/lint/run cargo-deny --locked --manifest-path tools/compare/Cargo.toml check --config deny.toml \
		--hide-inclusion-graph bans licenses sources

advisories: ## Check the dependencies for known vulnerabilities; downloads the RustSec database
	@tests/lint/run cargo-deny --locked check advisories

alerts: ## Test the alerting rules, if promtool is installed (`deploy/setup prometheus`)
	@if command -v promtool >/dev/null; then \
		promtool check rules deploy/alerts/trunkline.yml && promtool test rules deploy/alerts/*.test.yml; \
	else \
		echo "promtool is not installed: the alerts were not tested"; \
	fi

##@ Benchmarks and capacity

bench: $(if $(BIN),,build-optimized) ## Measure for an hour, and update the published figures (CASES=light,nats; with BASELINE=commit, BIN=path or ARGS=--help: only print)
	@deploy/setup venv && deploy/build bench
	$(BENCH) $(if $(CASES),--cases $(CASES)) $(if $(BASELINE),--baseline $(BASELINE)) $(if $(BASELINE)$(BIN)$(ARGS),$(ARGS),--save)

profile: $(if $(BIN),,build-optimized) ## Profile the full load with perf, as root, and draw target/profile.svg
	@deploy/setup perf flamegraph pgrep python3 && deploy/build bench
	tools/profile $(BENCH)

plan: ## Calculate the machines that a load needs (ARGS="--what-if retention=365d --model trunkline")
	@cargo build --quiet --locked -p trunkline-capacity -p trunkline-workspace-hack
	@"$(CARGO_TARGET_DIR)/debug/plan" $(ARGS)

##@ Generated files

reference: build ## Write docs/reference from the protos, the help texts, the option structs and the metrics
	TRUNKLINE_WRITE_REFERENCE=1 $(TEST) -p trunkline-reference

proto-baseline: ## Accept proto/ as the baseline of the compatibility check: at a release, or after an intended break
	tests/lint/run buf build --exclude-source-info --output $(PROTO_BASELINE)

faults: ## Measure how soon a probe detects each fault, and update docs/operations/slo.md
	TRUNKLINE_WRITE_FAULTS=1 $(TEST) -p trunkline-probe --lib each_fault

picture: build ## Take the screenshot docs/operations/console.png with Chromium; those of the other pages go to target/pictures
	@deploy/setup chromium && mkdir -p target/pictures
	TRUNKLINE_PICTURES="$(CURDIR)/target/pictures" TRUNKLINE_BIN="$(BINARY)" tests/api/run operability/in_chromium.py -k tour
	cp target/pictures/overview.png docs/operations/console.png
