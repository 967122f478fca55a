# The one entry point. `make help` lists the targets; CONTRIBUTING.md explains them.
#
# `make build` uses the release profile, the tests and the demo the dev profile. Dependencies are compiled
# once per machine, in a directory outside the checkout (scripts/cargo).

export CARGO_TARGET_DIR ?= $(CURDIR)/target
export BROKER_CLIENTS ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/mainstem/clients
# Property tests try the same cases in every run, except in `make test-properties`.
export PROPTEST_RNG_SEED ?= 1
BINARY := $(CARGO_TARGET_DIR)/release/mainstem
TEST_BINARY := $(CARGO_TARGET_DIR)/debug/mainstem
STATIC := $(CARGO_TARGET_DIR)/static
CARGO ?= ./scripts/cargo

# Selects the tests of one crate without changing the features of any dependency.
only = -p $(if $(filter mainstem,$(1)),mainstem,mainstem-$(patsubst mainstem-%,%,$(1))) -p mainstem-features
# CRATE=broker means all its layers, and CRATE=broker-groups is one of them. CRATE=admin works alike.
# CRATE=tests includes the end-to-end tests, which belong to the binary's package.
PACKAGES = $(if $(CRATE),$(call only,$(CRATE)$(if $(filter admin broker,$(CRATE:mainstem-%=%)),*)),--workspace) \
	$(if $(filter tests,$(CRATE:mainstem-%=%)),-p mainstem)
NEXTEST = BROKER_BINARY="$(TEST_BINARY)" $(CARGO) nextest run --locked
CLIENTS = BROKER_BINARY="$(TEST_BINARY)" ./scripts/client-tests --dist loadfile --verbose

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help run demo cluster build build-static build-tarball build-profile package package-test image-test print-binary tools test test-durability test-long test-scheduler test-binary \
	test-properties unit clients clients-install suites chaos chaos-log sim sim-metadata fuzz bench bench-log bench-cluster profile lint fmt docs \
	test-extra switches quick-rust simulations smoke slow-rust extra-rust extra-clients durability-rust durability-clients \
	long-rust long-simulations both-schedulers matrix long-clients linted-build lint-files clippy arrows

##@ Build and run

help: ## list the targets
	@./scripts/make-help 'demo run unit test lint' $(MAKEFILE_LIST)

run: build ## build and run one node on 127.0.0.1, data in ./data
	@exec "$(BINARY)" serve --data-dir ./data $(ARGS)

demo: tools ## run a temporary node with a simulated fleet; Ctrl-C removes it
	@binary=$$(CARGO="$(CARGO)" ./scripts/demo-binary) && exec "$$binary" demo $(ARGS)

cluster: build ## run three nodes (NODES, GATEWAYS) on 127.0.0.1, data in ./data-cluster
	@BROKER_BINARY="$(BINARY)" exec ./scripts/cluster $(ARGS)

build: tools ## build the optimised binary
	@[ -e "$(BINARY)" ] || echo 'mainstem: the first optimised build is long. To look around, `make demo` needs about half the time' >&2
	@$(CARGO) build --release --locked
	@ldd "$(BINARY)" 2>/dev/null | sed -n 's/.*librocksdb.* => \(.*\) (0x.*/mainstem: the binary loads \1, so it runs only for users who can read that file. For other users and machines, run `make build-static`/p' >&2

print-binary: ## print the path of the binary that `make build` makes
	@echo "$(BINARY)"

docs: ## build the manual as a site with a search, in target/site; fails on a broken link
	@binary=$${BROKER_BINARY:-$$(./scripts/need-tools >&2 && CARGO="$(CARGO)" ./scripts/demo-binary)} && \
		./scripts/docs "$$binary" "$(CARGO_TARGET_DIR)/site"

##@ Package

# Cargo does not see PGO_FLAG, which scripts/rustc-wrapper adds. So the workspace's crates are deleted when the flag has changed.
STATIC_CARGO = directory=$$(./scripts/rocksdb --static) && \
	export ROCKSDB_LIB_DIR="$$directory" CARGO_TARGET_DIR="$(STATIC)" CARGO_BUILD_BUILD_DIR="$(STATIC)" && \
	{ echo "$$PGO_FLAG" | cmp -s - "$(STATIC)/pgo-flag" || \
		{ $(CARGO) clean --quiet --release --workspace && echo "$$PGO_FLAG" >"$(STATIC)/pgo-flag"; }; } && $(CARGO)

build-static: tools ## build it for other machines, with RocksDB linked statically
	@$(STATIC_CARGO) build --release --locked
	@echo "$(STATIC)/release/mainstem"

# Links the same objects once more. The linker takes OpenSSL from the first directory that has it.
build-tarball: tools
	@mkdir -p "$(STATIC)/openssl" && libraries=$$(pkg-config --variable=libdir openssl) && \
		ln -sf "$$libraries/libssl.a" "$$libraries/libcrypto.a" "$(STATIC)/openssl"
	@$(STATIC_CARGO) rustc --release --locked --bin mainstem -- \
		-L "native=$(STATIC)/openssl" -C "link-args=$$(pkg-config --static --libs-only-l libcrypto)"
	@cp "$(STATIC)/release/mainstem" "$(STATIC)/mainstem-tarball"

build-profile:
	@PGO_FLAG=-Cprofile-generate $(MAKE) --no-print-directory build-static >/dev/null
	@./scripts/train-profile "$(STATIC)/release/mainstem" "$(STATIC)/mainstem.profdata"

package: build-profile ## a .deb, a tarball and their checksums, optimised with a profile
	@PGO_FLAG="-Cprofile-use=$(STATIC)/mainstem.profdata" $(MAKE) --no-print-directory build-tarball build-static
	@BROKER_BINARY="$(STATIC)/release/mainstem" TARBALL_BINARY="$(STATIC)/mainstem-tarball" ./scripts/package "$(STATIC)/packages"

package-test: package clients-install ## try the .deb, the tarball, `cargo install` and the Helm chart (as root)
	@./scripts/need-tools strace
	@BROKER_BINARY="$(STATIC)/release/mainstem" BROKER_PACKAGES="$(STATIC)/packages" BROKER_INSTALL_TARGET="$(STATIC)" \
		./scripts/client-tests test_packages.py test_helm_api_server.py

image-test: clients-install ## build the Dockerfile with buildah, and run the tour and Compose in it (as root)
	@./scripts/need-tools buildah podman runc mmdebstrap iptables /usr/lib/podman/netavark /usr/lib/podman/aardvark-dns
	@./scripts/deploy-tool docker-compose >/dev/null
	@./scripts/buildah-image
	@BROKER_BINARY=/bin/false ./scripts/buildah-image unshare --net ./scripts/client-tests test_image.py

include deploy/release.mk

tools:
	@./scripts/need-tools

##@ Test

SIMULATIONS = package(mainstem-simulation-*)
# A Rust test says when it runs by the modules that it is in. docs/internals/testing.md has the table.
NEEDS_TOOLS = test(/\bneeds_tools::/)
SLOW = test(/\bslow::/)
DURABILITY = test(/\bdurability::/)
QUICK = not ($(NEEDS_TOOLS) | $(SLOW))

# Simulations run in virtual time, so they can use what the other tests leave of the cores.
test: tools ## test every feature once, with real clients; needs Python, and no root
	@./scripts/install-clients python
	@QUICK_FIRST=1 $(MAKE) -s test-binary
	@./scripts/beside 'low: simulations' 'switches quick-rust smoke'

switches:
	@./scripts/check-test-switches "$(TEST_BINARY)"

# `make lint` runs the tests of the dependency arrows.
quick-rust:
	@$(NEXTEST) --workspace -E '$(QUICK) & not ($(SIMULATIONS) | binary(arrows))'

simulations:
	@$(NEXTEST) $(call only,simulation-*) --profile background -E '$(QUICK)'

smoke:
	@$(CLIENTS) -n 4 --smoke=only

test-extra: clients-install test-binary slow-rust extra-rust extra-clients ## the rest of `make unit` and `make clients`: Java, Node.js, the browser, S3

# With the binary's package, cargo could copy the binary again while the client tests run it.
BESIDE_CLIENTS = --workspace --exclude mainstem --profile background
slow-rust:
	@$(NEXTEST) $(BESIDE_CLIENTS) -E '$(SLOW) & not ($(DURABILITY) | $(NEEDS_TOOLS))'

# Also runs the slow tests of the binary's package, which BESIDE_CLIENTS excludes.
extra-rust:
	@./scripts/need-tools strace
	@$(NEXTEST) --workspace -E '$(NEEDS_TOOLS) | package(mainstem) & $(SLOW)'

extra-clients:
	@$(CLIENTS) -n 4 -m 'not chaos and not long' --smoke=skip

# Unless tests/clients/durations.txt lists their tests, they start in this order.
# These tests load their clusters, so only two run at a time.
DURABILITY_FILES = test_cluster_chaos.py test_cluster_drain.py test_cluster_power.py test_cluster_rolling.py \
	test_tier_upload.py test_transactions_chaos.py test_mqtt_qos2_chaos.py test_slow_syncs.py
test-durability: clients-install test-binary ## the long tests that look for lost data, on the test binary: about 10 minutes
	@./scripts/beside 'low: durability-rust' durability-clients

durability-rust:
	@BROKER_LONG=1 $(NEXTEST) $(BESIDE_CLIENTS) -E '$(DURABILITY)'

# A node chooses tokio's scheduler only above four cores, so the other client tests of CI do not cover it.
durability-clients:
	@BROKER_SCHEDULER=$(or $(BROKER_SCHEDULER),tokio) BROKER_SEED=$(or $(BROKER_SEED),1) $(CLIENTS) -n 2 -m long $(DURABILITY_FILES)

# Between them, `long-rust` and `long-simulations` select every Rust test, so that the long seeds of none can be forgotten.
test-long: test-binary build clients-install ## more seeds, planted bugs, rule switches, the client matrix, 20 faults
	@./scripts/need-tools strace
	@./scripts/check-test-switches "$(TEST_BINARY)" "$(BINARY)"
	@./scripts/beside 'long-rust both-schedulers test-scheduler matrix long-clients' 'low: long-simulations'

LONG = BROKER_LONG=1 $(NEXTEST) --profile background --run-ignored all
long-rust:
	@$(LONG) --workspace -E 'not $(SIMULATIONS)'

long-simulations:
	@$(LONG) $(call only,simulation-*) -E '$(SIMULATIONS)'

both-schedulers:
	@for scheduler in mainstem tokio; do BROKER_SCHEDULER=$$scheduler $(NEXTEST) $(call only,mainstem) --test end_to_end || exit; done

matrix:
	@BROKER_BINARY="$(BINARY)" ./scripts/client-tests test_matrix.py

# These tests mostly wait, so three files run at a time.
long-clients:
	@BROKER_BINARY="$(BINARY)" BROKER_SEED=$(or $(BROKER_SEED),1) ./scripts/client-tests -n 3 --dist loadfile --verbose -m long --ignore test_matrix.py

test-properties: tools ## the property tests with new cases, for MINUTES (10)
	@names=$$(git grep -l 'proptest! {' -- '*.rs' | xargs sed -sn '/proptest! {/,/^}/s/^ *fn \(\w*\)(.*/\1/p' | paste -sd '|'); \
		env -u PROPTEST_RNG_SEED $(NEXTEST) $(PACKAGES) --run-ignored all --fail-fast --stress-duration $(or $(MINUTES),10)m -E "test(/\b($$names)$$/)"

test-scheduler: tools ## the model check of the scheduler's wake-ups
	@RUSTFLAGS="$$RUSTFLAGS --cfg scheduler_model" $(CARGO) test --profile model --locked -p mainstem-env --lib scheduler::model

# The binary with debug assertions and overflow checks, from the same libraries as the tests.
test-binary: tools
	@$(CARGO) build --locked --workspace --bin mainstem --tests

# `make test-binary` and `make clippy` in one pass of the compiler. No later build of CI uses incremental state.
linted-build: tools
	@WITH_CLIPPY=1 NO_INCREMENTAL=1 $(CARGO) build --locked --keep-going --workspace --lib --bins --tests --examples

unit: tools ## run the Rust tests; of one crate with CRATE=broker, by name with FILTER=text
	@$(if $(filter-out tests mainstem-tests mainstem,$(CRATE)),,./scripts/need-tools strace)
	@$(NEXTEST) $(PACKAGES) $(ARGS) $(if $(FILTER),--run-ignored all $(FILTER))

clients: clients-install test-binary ## whole-binary tests with real clients; by name with FILTER=text
	@./scripts/need-tools strace
	@$(CLIENTS) -n 4 $(if $(FILTER),-m 'not chaos' -k '$(FILTER)',-m 'not chaos and not long') $(ARGS)

clients-install: ## install the clients and the S3 server that the tests use
	@./scripts/install-clients
	@./scripts/need-tools /usr/sbin/haproxy
	@./scripts/s3-server install || [ -z "$(BROKER_REQUIRE_S3)" ]

suites: build clients-install ## librdkafka's and Mosquitto's tests, MQTT and TLS libraries, Streams, Connect, Flink, database sinks and Kafka's tools; one with SUITE=name; updates their tables in docs/
	@BROKER_BINARY="$(BINARY)" ./scripts/suites $(SUITE)

##@ Inject faults

CHAOS_ = test_cluster_chaos.py
CHAOS_transactions = test_transactions_chaos.py -m chaos
CHAOS_qos2 = test_mqtt_qos2_chaos.py -m chaos
CHAOS_upgrade = test_cluster_rolling.py -m chaos
chaos: build clients-install ## faults in a real cluster under load, for an hour: CHAOS_FAULTS (300), BROKER_SEED; CASE=transactions, qos2 or upgrade
	@BROKER_BINARY="$(BINARY)" ./scripts/client-tests \
		$(or $(CHAOS_$(CASE)),$(error CASE must be empty or transactions or qos2 or upgrade)) -s

chaos-log: build clients-install ## 200 rounds (BROKER_ROUNDS) of kill -9 under load, everything checked (long)
	@BROKER_BINARY="$(BINARY)" ./scripts/client-tests test_chaos_log.py -m chaos -s

# Unlike `cargo test`, nextest fails if no test matches.
CAMPAIGN = BROKER_SEEDS=$(or $(SEEDS),200) $(CARGO) nextest run --locked --cargo-profile sim --profile campaign --no-capture
# The module that each CASE runs.
SIM_ = cluster::slow
SIM_transactions = cluster::transactions::slow
SIM_combined = cluster::combined::slow
SIM_half-working = cluster::half_working::slow
SIM_overload = overload::seeded
SIM_tier = cluster::tier::slow
sim: tools ## clusters under random faults in virtual time: SEEDS (200, or 5000..6000); CASE=transactions, tier, half-working, overload or combined
	@$(CAMPAIGN) -p mainstem-simulation-node \
		-E 'test(/^$(or $(SIM_$(CASE)),$(error CASE must be empty or one of transactions tier half-working overload combined))::/)'

sim-metadata: tools ## the same for metadata quorums: SEEDS (200; a second each)
	@$(CAMPAIGN) -p mainstem-simulation-cluster -E 'test(/^chaos::seeded::/) | test(/^far::proposals::/)'

fuzz: tools ## hostile bytes for every parser, FUZZ_SECONDS (60) each
	@FUZZ_FAILURES="$(CARGO_TARGET_DIR)/fuzz" $(CARGO) run --profile sim --locked -p mainstem-fuzz -- $(ARGS)

##@ Measure, for docs/reference/benchmarks.md

bench: build clients-install ## the table beside Kafka and Mosquitto; CASE=one row, or standard, footprint, security, kafka, mqtt, tier, links, scale, sizing, partitions, edge, million, devices, overload, commands, locks or path for other tables
ifeq ($(CASE)$(DEVICES_BENCH_DRIVER),devices)
	@$(CARGO) build --release --locked -p mainstem -p mainstem-devices-bench --bin mainstem-devices-bench
endif
	@BROKER_BINARY="$(BINARY)" ./scripts/bench

profile: build clients-install ## a flame graph of the broker under one row of `make bench`: CASE=mqtt-qos1
	@BROKER_BINARY="$(BINARY)" ./scripts/profile

bench-log: tools ## the log beside the disk by itself (12 minutes, 30 GB of disk)
	@$(CARGO) build --release --locked -p mainstem -p mainstem-log-bench --bin mainstem-log-bench
	@LOG_BENCH_DRIVER="$(CARGO_TARGET_DIR)/release/mainstem-log-bench" ./scripts/bench-log

bench-cluster: build clients-install ## three nodes beside three Kafka brokers (30 minutes)
	@BROKER_BINARY="$(BINARY)" ./scripts/bench-cluster

##@ Tidy up

lint: lint-files clippy arrows ## check formatting, lints and licences

# The checks that compile nothing: rustfmt, licences and bans, actionlint, ruff and mypy, tsc and eslint.
lint-files: tools
	@cargo fmt --all --check
	@$(CARGO) deny --log-level error check bans licenses sources
	@./scripts/lint-workflows
	@./scripts/lint-python
	@./scripts/console check

clippy: tools
	@$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

# The direction of the dependencies between the crates.
arrows: tools
	@$(NEXTEST) $(call only,tests) --status-level fail --test arrows

fmt: ## format everything
	@cargo fmt --all
