# RocksDB is compiled in one profile, and into one target directory outside the checkout: a fresh clone does not compile it again.
# See docs/adr/0002-one-build-profile.md.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/trunkline/target
# The simulator has flags of its own (tests/simulation/.cargo), so it has a directory of its own.
SIMULATION_TARGET_DIR ?= $(HOME)/.cache/trunkline/simulation
SIMULATION := cd tests/simulation && CARGO_TARGET_DIR=$(SIMULATION_TARGET_DIR)
# With PGO=1 every target builds and runs a binary that is optimized by a profile of its own work (deploy/build).
BINARY := $(CARGO_TARGET_DIR)/$(if $(filter 1,$(PGO)),pgo,dist)/trunkline
# Integration tests start the binary that was built here.
export TRUNKLINE_BIN := $(BINARY)
PREFIX ?= $(HOME)/.local

DATA ?= ./data
WAN ?= real

.DEFAULT_GOAL := help
.PHONY: help setup build run install image up smoke drill down test bench plan measure verify-plan verify clean \
	test-workspace test-simulation sim mutants planet profile faults picture format lint lint-simulation tidy wire manifests rules deny alerts

help: ## Show this
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  make %-16s %s\n", $$1, $$2}'

setup: ## Install what the build needs (clang for RocksDB's bindings)
	@deploy/setup

build: setup ## Build the binary that ships (PGO=1, here and wherever it is used: optimized by a profile, 35 minutes more)
	deploy/build $(if $(filter 1,$(PGO)),--pgo)

run: build ## Start three datacenters on this machine (DATA=./data WAN=real|150ms|none)
	@exec $(BINARY) dev --data $(DATA) --wan $(WAN)

install: build ## Put the binary into $(PREFIX)/bin
	install -D -m 755 $(BINARY) $(PREFIX)/bin/trunkline

image: build ## Make the container images, without a registry if need be
	deploy/image $(BINARY)

up: ## Start three datacenters in containers (WAN=real|150ms|none; FULL=1: with every node that real ones have)
	@FULL=$(FULL) WAN=$(WAN) deploy/compose/all up

smoke: ## Push in one of them, pop in the others: each message once, and no lag
	@deploy/compose/all smoke

drill: setup ## Lose a datacenter, upgrade and go back, lose a machine under load; restore a backup (ONLY=1,3: these parts; RATE=100)
	@deploy/earlier
	@ONLY=$(ONLY) RATE=$(RATE) SLOW=$(SLOW) deploy/compose/all drill

down: ## Stop them; their data stays (WIPE=1: it goes too)
	@WIPE=$(WIPE) deploy/compose/all down

test: test-workspace test-simulation ## Run everything that must hold

test-workspace: build
	cargo test --release --locked --workspace

test-simulation: ## Run the simulator's tests only
	$(SIMULATION) cargo test --release --locked

SEEDS ?= 200
# `make sim SEED=7` replays that one and prints all that happened.
sim: ## Run seeds of the whole simulated cluster (SEEDS=200), or replay one (SEED=n)
	@$(SIMULATION) cargo build --release --locked --bin sim
	@$(SIMULATION_TARGET_DIR)/release/sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS))

mutants: ## Check that deliberately broken builds are caught, and write docs/mutants.md
	@$(SIMULATION) cargo build --release --locked --bin mutants
	@$(SIMULATION_TARGET_DIR)/release/mutants --table docs/mutants.md

bench: build ## Measure, and rewrite README's table (CASES=local-real,idle: only these; DURATION=5s: a trial that changes no file)
	$(BINARY) bench suite --data $(CARGO_TARGET_DIR) \
		$(if $(CASES),--cases $(CASES)) \
		$(if $(DURATION),--duration $(DURATION),--figures docs/figures.json --readme README.md)

planet: build ## Measure the whole load that the service is planned for, 40 minutes (CASES=…; DURATION=90s RATE=900: a trial that changes no file)
	$(BINARY) bench planet --data $(CARGO_TARGET_DIR) \
		$(if $(CASES),--cases $(CASES)) $(if $(RATE),--rate $(RATE)) $(if $(DURATION),--duration $(DURATION)) \
		$(if $(DURATION)$(RATE),,--figures docs/planet.json --readme docs/planet.md)

profile: build ## Say what a push and a pop cost at that load, by function, and draw docs/planet.svg (perf must be allowed: as root)
	@deploy/setup linux-perf libdevel-nytprof-perl procps python3
	tests/profile/run $(BINARY) $(CARGO_TARGET_DIR)

faults: ## Say how soon a probe sees what is wrong, and write it into docs/operations/slo.md
	TRUNKLINE_WRITE_FAULTS=1 cargo test --release --locked --workspace --lib each_fault

picture: build ## Let chromium make the picture of a probe's page, docs/operations/probe.png
	TRUNKLINE_PICTURE=docs/operations/probe.png cargo test --release --locked --workspace --test dashboards browser

plan: ## Say what machines the service needs (ARGS="--what-if retention=365d --model trunkline")
	@cargo run --quiet --release --locked -p trunkline-capacity -- $(ARGS)

measure: bench ## Measure, and take the outcome into the plan (capacity/measured.toml)
	cargo run --quiet --release --locked -p trunkline-capacity -- measure --figures docs/figures.json

verify-plan: build ## Hold the plan against a run of its load, scaled to this machine (DURATION=5s: a trial that changes no file)
	$(BINARY) bench verify-plan --data $(CARGO_TARGET_DIR) \
		$(if $(DURATION),--duration $(DURATION),--page docs/capacity.md)

verify: format lint lint-simulation tidy manifests deny alerts ## Check format, lints (warnings refused), alerts, manifests and the rules of the house

format:
	cargo fmt --all --check
	cd tests/simulation && cargo fmt --check

lint: setup
	cargo clippy --release --locked --workspace --all-targets -- -D warnings

lint-simulation:
	$(SIMULATION) cargo clippy --release --locked --all-targets -- -D warnings

tidy: ## Check the rules of the house only (tests/tidy)
	cargo test --release --locked -p trunkline-tidy

wire: ## Take what is new in proto/ into the list that older versions rely on (BREAK=1: also what they misunderstand)
	TRUNKLINE_WIRE_ACCEPT=$(if $(BREAK),breaks,additions) cargo test --release --locked -p trunkline-wire --test compatibility

manifests: ## Check what is in deploy/kubernetes and deploy/systemd
	@tests/manifests/run

rules: ## Take deploy/alerts into the manifests for Kubernetes
	cd deploy/kubernetes/monitoring && { sed '/^spec:/q' rules.yaml; sed 's/^./  &/' ../../alerts/trunkline.yml; } >rules.new && mv rules.new rules.yaml

deny: ## Check licenses and sources of dependencies, where cargo-deny is installed
	@if cargo deny --version >/dev/null 2>&1; then \
		cargo deny --offline check bans licenses sources; \
	else \
		echo "cargo-deny is not installed: the licenses of dependencies were not checked"; \
	fi

alerts: ## Run the alerts over series that they must and must not fire on, where promtool is (Debian's package prometheus)
	@if command -v promtool >/dev/null; then \
		promtool check rules deploy/alerts/trunkline.yml && promtool test rules deploy/alerts/*.test.yml; \
	else \
		echo "promtool is not installed: the alerts were not tested"; \
	fi

clean: ## Remove what was built (RocksDB takes its minutes to come back)
	cargo clean
	$(SIMULATION) cargo clean
