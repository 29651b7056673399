# See docs/internals/adr/0002-build-profiles.md. `dev` compiles quickly, and `run`, `install` and the tests use it unless
# PROFILE is given. `dist` is fully optimized, and releases, images and published benchmarks always use it. PGO=1 replaces
# both by `dist` with profile-guided optimization. PROFILE=optimized also applies to `bench` and `profile`.
OPTIMIZED_PROFILE := $(if $(filter 1,$(PGO)),pgo,dist)
PROFILE ?= $(if $(filter 1,$(PGO)),pgo,dev)
# Always the checkout's own directory: in a shared one, another checkout could replace the binary under a running test.
override export CARGO_TARGET_DIR := $(CURDIR)/target
BINARY := $(CARGO_TARGET_DIR)/$(patsubst dev,debug,$(PROFILE))/trunkline
OPTIMIZED := $(CARGO_TARGET_DIR)/$(OPTIMIZED_PROFILE)/trunkline
# The binary that the tests start.
export TRUNKLINE_BIN := $(BINARY)
# The optimized simulator takes minutes to compile and runs about three times as fast.
SIMULATE := cargo run --locked $(if $(filter dev,$(PROFILE)),,--release) -p trunkline-simulation
EXPERIMENT := $(filter optimized,$(PROFILE))
BENCH_RUNNER = $(CARGO_TARGET_DIR)/$(or $(EXPERIMENT),dist)/trunkline-bench
BENCHED = $(or $(BIN),$(if $(EXPERIMENT),$(BINARY),$(OPTIMIZED)))
BENCH = "$(BENCH_RUNNER)" --binary "$(BENCHED)"

PREFIX ?= $(HOME)/.local
DATA ?= ./data
WAN ?= real
SEEDS ?= 200

.DEFAULT_GOAL := help
# No target is a file.
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

help:
	@awk -F ':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z-]+:.*## / {printf "  make %-19s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

##@ Build and run

setup: ## Install the tools that the build needs, or name the missing ones
	@scripts/setup

build: setup ## Build the binary (PROFILE=dist: fully optimized)
	@scripts/build $(PROFILE)

build-optimized: setup
	@scripts/build $(OPTIMIZED_PROFILE)

build-bench: $(if $(BIN)$(EXPERIMENT),,build-optimized)
	@scripts/build $(or $(EXPERIMENT),bench)

run: build ## Start three datacenters on this machine (DATA=./data WAN=real|150ms|none; PROBE=1: also measure the SLOs)
	@exec "$(BINARY)" dev --data "$(DATA)" --wan $(WAN) $(if $(filter 1,$(PROBE)),--probe)

install: build ## Copy the binary to ~/.local/bin (PREFIX=/usr/local; PROFILE=dist for production)
	mkdir -p "$(PREFIX)/bin"
	install -m 755 "$(BINARY)" "$(PREFIX)/bin/trunkline"

dist: $(if $(BIN),,build-optimized) ## Write a release to dist/: tarball, wheels and Helm chart, with SBOMs and checksums (IMAGES=1: also the images; BIN=path)
	@scripts/dist "$(or $(BIN),$(OPTIMIZED))" dist $(if $(filter 1,$(IMAGES)),--images)

clean: ## Delete target/ and dist/; the compiled RocksDB stays in ~/.cache/trunkline
	cargo clean
	rm -rf dist

##@ Containers

image: build-optimized ## Build the container images; works without a registry
	scripts/image "$(OPTIMIZED)"

up: ## Start three datacenters in containers, with TLS and tokens (WAN=real|150ms|none; FULL=1: the production number of nodes; SCHEMAS=1: schema registries)
	@FULL=$(FULL) SCHEMAS=$(SCHEMAS) WAN=$(WAN) deploy/compose/all up

smoke: ## Push in one container datacenter and pop in the others
	@deploy/compose/all smoke

drill: setup ## Under load: lose a datacenter or machine, upgrade, rotate the CA, resize, restore a backup (ONLY=1,3 RATE=100)
	@$(if $(or $(if $(ONLY),,all),$(findstring 3,$(ONLY))),scripts/earlier)
	@ONLY=$(ONLY) RATE=$(RATE) SLOW=$(SLOW) deploy/compose/all drill

down: ## Stop the containers and keep their data (WIPE=1: delete it)
	@WIPE=$(WIPE) deploy/compose/all down

##@ Tests (.ci/run is the gate, and .ci/nightly has the long suites)

test: build ## Run the unit, conformance, service and simulator tests, and a smoke test of the binary (ARGS=seek: only those with that word in their name)
	scripts/test-rust $(ARGS)

test-api: build ## Test the binary from outside with stock grpcio, in plaintext and with TLS through HAProxy (ARGS="-k seek")
	cargo build --quiet --locked -p trunkline-client-tests -p trunkline-examples -p trunkline-workspace-hack
	tests/e2e/api/run $(ARGS)

verify: build ## Run the static checks: formatting, linters, Clippy, and the Helm chart, Compose and systemd files
	tests/repository/lint/check
	cargo clippy --locked --workspace --all-targets -- -D warnings
	tests/deploy/manifests/run

chaos: build ## Run real processes under load and random faults, as root, and check what the clients saw (MINUTES=2 SEED=n; VOTERS=3: per datacenter, as in production)
	VOTERS=$(VOTERS) tests/e2e/chaos/run --minutes $(or $(MINUTES),2) $(if $(SEED),--seed $(SEED))

soak: $(if $(BIN),,build-optimized) ## Compress 100 days of storage into an hour (MINUTES=5: a trial; BIN=path)
	TRUNKLINE_BIN="$(or $(BIN),$(OPTIMIZED))" tests/e2e/soak/run soak $(if $(MINUTES),--minutes $(MINUTES)) $(ARGS)

sim: ## Simulate a whole cluster under faults (SEEDS=200; RESIZE=1: while resizing; NINE_VOTERS=1: the same, from the production layout; ARCHIVE=1: with object stores; PROFILE=dist for long runs), or replay one seed and print its history (SEED=n)
	@$(SIMULATE) -- $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(if $(RESIZE),--resize) $(if $(NINE_VOTERS),--nine-voters) $(if $(ARCHIVE),--archive)

mutants: ## Check that the simulator catches deliberate bugs, and write tests/simulation/mutants.md
	@$(SIMULATE) -- mutants --table tests/simulation/mutants.md

fuzz: setup ## Fuzz every RPC and decoder (CASES=1000000 TARGETS=public,disk; KEEP=1: update the corpus; REPLAY=file: repeat a fault)
	@CASES=$(CASES) TARGETS=$(TARGETS) KEEP=$(KEEP) REPLAY=$(REPLAY) tests/fuzz/run

##@ Benchmarks and capacity

bench: build-bench ## Measure for three hours, and update the published figures (CASES=light,kafka; with PROFILE=optimized, BASELINE=commit, BIN=path or ARGS=--help: only print)
	@scripts/setup venv
	$(BENCH) $(if $(CASES),--cases $(CASES)) $(if $(BASELINE),--baseline $(BASELINE)) $(if $(EXPERIMENT)$(BASELINE)$(BIN)$(ARGS),$(ARGS),--save)

bench-interfaces: build-bench ## Compare each API, client and copying command with gRPC (ROWS=200kB/push BASELINE=path BIN=path ARGS=--help)
	TRUNKLINE_BIN="$(BENCHED)" bench/interfaces/run --rust-client "$(BENCH_RUNNER)-client" --rows '$(ROWS)' $(if $(BASELINE),--baseline "$(BASELINE)") $(ARGS)

profile: build-bench ## Profile the full load with perf, as root, and draw target/profile.svg
	@scripts/setup perf flamegraph pgrep python3
	bench/profile $(BENCH)

plan: ## Calculate the machines that a load needs (ARGS="--rate 200/s --retention 30d")
	@$(MAKE) --no-print-directory build >&2
	@"$(BINARY)" plan $(ARGS)

##@ Generated files

site: setup ## Build the documentation, with the Rust and Python API references, into target/site
	@scripts/site/build

reference: build ## Write the generated parts of docs/ from the protos, the help texts, the settings and the metrics
	TRUNKLINE_WRITE_REFERENCE=1 cargo test --locked --lib -p trunkline-reference
	TRUNKLINE_WRITE_REFERENCE=1 cargo test --locked -p trunkline-capacity -p trunkline-workspace-hack --test capacity documented_results
