# Everything that CI and people run. Builds share one target folder outside the checkout.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

export CARGO_TARGET_DIR ?= $(HOME)/.cache/clustermesh/target
# The same in a make that another one starts: the kernel programs are built again if it changes.
export PATH := $(HOME)/.cargo/bin:$(patsubst $(HOME)/.cargo/bin:%,%,$(PATH))
KEEP ?= 0
# A change must not fail for what another seed finds in older code. `make test-all` takes a new one.
export PROPTEST_RNG_SEED ?= 1
# deploy/setup.sh installs there.
TOOLS := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/clustermesh/tools
# Says what a long step does and how long it took.
STEP := @deploy/step.sh
# All checkouts compile in one copy of the sources, so that only changed content is compiled again.
SYNCED := deploy/synced.sh
# OPTIMISED=1 optimises the busiest crates of servers and agents. Assertions stay on, and the libraries below them are not built again.
BUSIEST := $(if $(filter 1,$(OPTIMISED)),node raft relay server)
CARGO_IN_COPY := cargo $(BUSIEST:%=--config profile.dev.package.clustermesh-%.opt-level=1)
CARGO := $(SYNCED) $(CARGO_IN_COPY)

.PHONY: help setup setup-demo setup-test setup-apps setup-fabric setup-kafka setup-kernels setup-machines setup-package references http-clients peers older build layout-next check scenario demo-programs test-programs reference lint advisories test test-changed test-loaded test-all \
	promises year differential fuzz sim faults power judges judged-1 judged-3 truth demo demo-all demo-kube kube-conformance gateway-conformance kube-mcs dist hubble cilium moto ui site image release try-release cli-from-git \
	kernels count-policies bench bench-figures bench-docs bench-store bench-kube bench-encryption bench-mesh bench-scale bench-vm bench-proxy bench-runtime bench-fabric soak clean

# Targets with a text after `##`, in the order of this file; `#!` instead puts one at the top.
help: ## Show this list
	@awk -F':.*#! ' '/^[a-z-]+:.*#! /{printf "  make %-17s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@echo
	@awk -F':.*## ' '/^[a-zA-Z-]+:.*## /{printf "  make %-17s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@printf '  make %-17s %s\n' test-AREA 'All tests of an area, with promised times: $(AREAS)' \
		test-NAME 'The tests whose name contains NAME, or those of the test program NAME'

demo: #! The four uses on two clusters on this machine (KEEP=1 leaves them running)
	$(STEP) "installing what building and the demo need" deploy/setup.sh build lab
	$(STEP) "building the programs" $(CARGO) build --locked --profile demo $(addprefix -p clustermesh-,cli cni encryption integration node server vm-agent) \
		$(addprefix --bin ,$(FOUR_USES) $(LAB) clustermesh-demo)
	$(STEP) "running the demo" $(CARGO_TARGET_DIR)/demo/clustermesh-demo $(if $(filter 1,$(KEEP)),--keep)

demo-all: demo-programs ## The demo with a row for every feature (KEEP=1)
	$(STEP) "running the demo" $(CARGO_TARGET_DIR)/debug/clustermesh-demo --all $(if $(filter 1,$(KEEP)),--keep)

# With CONFORMANCE=1 a few of Kubernetes' own tests run at its end. They need the version that is built from source.
demo-kube: OWN_TESTS = $(filter 1,$(CONFORMANCE))
demo-kube: KUBERNETES = integration/kube/build.sh $(if $(OWN_TESTS),,prebuilt)
demo-kube: setup-demo #! Two Kubernetes clusters on this machine, joined, a service failed over (KEEP=1 leaves them running)
	$(STEP) "installing what Kubernetes needs" deploy/setup.sh kube $(OWN_TESTS:1=conformance)
	$(if $(OWN_TESTS),$(STEP) "building etcd" integration/references/build.sh)
	$(STEP) "getting Kubernetes" $(KUBERNETES)
	$(if $(OWN_TESTS),$(STEP) "building its tests" integration/kube/conformance/build.sh)
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(IMAGE) $(KUBE_CLIENTS) $(LAB) clustermesh-demo-kube)
	$(STEP) "running the demo" $(CARGO_TARGET_DIR)/debug/clustermesh-demo-kube \
		--programs "$$($(KUBERNETES))" $(if $(OWN_TESTS),--tests "$$(integration/kube/conformance/build.sh)") \
		$(if $(ONLY),--only $(ONLY)) $(if $(filter 1,$(KEEP)),--keep)

# With KERNEL=6.12 they run in a virtual machine with that kernel, which has cgroups of version 2 alone. An emulated processor is
# too slow for Kubernetes' API server. With CGROUP_V2=1 the nodes see version 2 alone on this kernel.
kube-conformance: IN_VM = $(if $(KERNEL),env CLUSTERMESH_LAB_PATIENCE=10 CLUSTERMESH_KERNELS_SECONDS_MAX=14400 \
	CLUSTERMESH_KERNELS_MEMORY_MIB=16384 CLUSTERMESH_KERNELS_ENVIRONMENT="CARGO_TARGET_DIR CLUSTERMESH_LAB_PATIENCE CHAINING IPV6 WITHOUT_KUBE_PROXY" \
	integration/kernels/run $(KERNEL))
kube-conformance: setup-demo ## Kubernetes' own tests of the network on a cluster of the lab (POLICY=1 SERVICES=1 RESTARTS=1 ONLY="session affinity")
	$(STEP) "installing what Kubernetes and its tests need" deploy/setup.sh kube conformance
	$(STEP) "building etcd" integration/references/build.sh
	$(STEP) "building Kubernetes" integration/kube/build.sh
	$(STEP) "building its tests" integration/kube/conformance/build.sh
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(IMAGE) $(KUBE_CLIENTS) $(LAB) clustermesh-kube-conformance)
	$(STEP) "running the tests" $(IN_VM) $(CARGO_TARGET_DIR)/debug/clustermesh-kube-conformance \
		--programs "$$(integration/kube/build.sh)" --tests "$$(integration/kube/conformance/build.sh)" \
		$(if $(filter 1,$(POLICY)),--policy) $(if $(filter 1,$(SERVICES)),--services) \
		$(if $(filter 1,$(RESTARTS)),--restart-agents) $(if $(ONLY),--only "$(ONLY)")

gateway-conformance: setup-demo ## Gateway API's conformance suite on a cluster of the lab (GATEWAY_API_CRDS=DIR ONLY=HTTPRouteCORS; UPDATE=1 rewrites the report)
	@: $(or $(GATEWAY_API_CRDS),$(error set GATEWAY_API_CRDS to the directory config/crd/experimental of Gateway API 1.6.3))
	$(STEP) "installing what Kubernetes and the suite need" deploy/setup.sh kube conformance
	$(STEP) "getting Kubernetes" integration/kube/build.sh prebuilt
	$(STEP) "getting CoreDNS with all plugins; this needs micromamba" deploy/conda.sh coredns=1.8.4
	$(STEP) "building the suite" integration/kube/gateway-api/build.sh
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(IMAGE) $(KUBE_CLIENTS) $(LAB) clustermesh-kube-conformance)
	$(STEP) "running the suite" $(CARGO_TARGET_DIR)/debug/clustermesh-kube-conformance --programs "$$(integration/kube/build.sh prebuilt)" \
		--gateway-api "$$(integration/kube/gateway-api/build.sh)" --coredns "$$(deploy/conda.sh coredns=1.8.4)" $(if $(ONLY),--only "$(ONLY)")

kube-mcs: setup-demo ## The Multi-Cluster Services API on two clusters of the lab, with CoreDNS
	$(STEP) "installing what Kubernetes and the checks need" deploy/setup.sh kube conformance
	$(STEP) "getting Kubernetes" integration/kube/build.sh prebuilt
	$(STEP) "getting CoreDNS with all plugins; this needs micromamba" deploy/conda.sh coredns=1.8.4
	$(STEP) "building the present CoreDNS" integration/kube/conformance/build.sh
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(IMAGE) $(KUBE_CLIENTS) $(LAB) clustermesh-demo-kube)
	$(STEP) "running the checks" $(CARGO_TARGET_DIR)/debug/clustermesh-demo-kube --only attach \
		--programs "$$(integration/kube/build.sh prebuilt)" --mcs "$$(integration/kube/conformance/build.sh)"

setup: setup-test setup-apps setup-fabric setup-kafka setup-kernels setup-machines setup-package references http-clients older ## Install everything that any target needs on a fresh Debian 12 or 13 with rustup; root
	$(STEP) "installing tools for lint" deploy/setup.sh lint

setup-demo: ## Install what building and the demo need
	$(STEP) "installing what building and the demo need" deploy/setup.sh build demo

setup-test: setup-demo ## Install what `make test` needs
	$(STEP) "installing what the tests need" deploy/setup.sh test

references: ## Build the programs of others that tests and benchmarks compare ours with (etcd, wireguard-go, boringtun), or call it with (cnitool)
	@deploy/setup.sh test go
	$(STEP) "building etcd" integration/references/build.sh
	$(STEP) "building wireguard-go and boringtun" integration/references/build.sh wireguard
	$(STEP) "building cnitool" integration/references/build.sh cnitool
	$(STEP) "building a client of Tetragon's API" integration/references/build.sh tetragon
	$(STEP) "building a workload on go-spiffe" integration/references/build.sh spiffe

http-clients: ## Install the clients that the proxy is tried with: h2spec, gRPC's interoperability tests, websockets
	@deploy/setup.sh go websockets
	$(STEP) "building h2spec and gRPC's interoperability tests" integration/references/build.sh http

setup-fabric: ## Install FRR, GoBGP, keepalived and tayga, for `make test-fabric` and `make bench-fabric`
	@deploy/setup.sh fabric

setup-apps: ## Unpack PostgreSQL, PgBouncer, Redis, NATS and nginx, for `make test-apps`
	@deploy/setup.sh apps

setup-machines: ## Install Ansible and systemd, and fetch cloud-init and systemd-resolved, for `make test-machines`
	@deploy/setup.sh provisioning systemd

setup-kafka: ## Install kcat, Java and a Kafka broker, for `make test-kafka`
	@deploy/setup.sh kafka
	$(STEP) "fetching Kafka" integration/references/build.sh kafka

setup-kernels: ## Install QEMU and fetch Debian's Linux 6.12, for `make test-encryption`
	@deploy/setup.sh kernels
	@integration/kernels/run 6.12

setup-package: ## Install rpm, and root file systems of Debian 12 and 13, for `make test-package`
	@deploy/setup.sh image rpm roots

peers: references ## The earlier name of references

older: setup-demo ## Build the programs of the last release, from which upgrades are tested
	$(STEP) "building the released programs" integration/older/build.sh

WORKSPACE := --locked --workspace --exclude clustermesh-ebpf-programs

PROFILE ?= dev
BUILT := $(CARGO_TARGET_DIR)/$(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
build: setup-demo ## Build all programs (PROFILE=release)
	$(STEP) "building all programs" $(if $(filter release,$(PROFILE)),$(RELEASE) $(BENCHMARKS),$(CARGO) build --profile $(PROFILE) $(WORKSPACE)) --bins

# An agent with another map layout, for the scenarios that replace one by the other. It shares all crates that do not know the layout.
layout-next: setup-demo
	$(STEP) "building the agent with another map layout" env CARGO_BUILD_BUILD_DIR=$(abspath $(CARGO_TARGET_DIR)) \
		$(CARGO) build $(WORKSPACE) --target-dir $(abspath $(CARGO_TARGET_DIR))/layout-next --features clustermesh-node/layout-next --bin clustermesh-node
	@install -D -t $(BUILT)/layout-next $(CARGO_TARGET_DIR)/layout-next/debug/clustermesh-node

PRODUCT := clustermesh-server clustermesh-proxy clustermesh-node clustermesh-bgp clustermesh-cni clustermesh-wireguard clustermesh-runtime clustermesh-vm clustermesh
FOUR_USES := $(filter-out %-proxy %-bgp %-runtime,$(PRODUCT))
# What users of Kubernetes, or its lab, run outside the image.
KUBE_CLIENTS := clustermesh clustermesh-kubernetes clustermesh-server
# What the lab's pods run.
LAB := clustermesh-lab-traffic
demo-programs: setup-demo ## Build only the programs that `make demo-all` uses
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(PRODUCT) $(LAB) clustermesh-demo)

# Scripts that are older than these checks are not in the lists.
TYPED := deploy/sbom.py ebpf/stack.py integration/clouds/moto_vpc.py integration/reference.py integration/imports.py integration/kube/mcs.py integration/links.py \
	integration/book.py integration/figures.py integration/ui/meshes.py integration/websockets/echo.py $(wildcard integration/tests/scenarios/kube/chart/*.py)
# These run in the lab's VMs, or with Debian's python3-* packages. So they stay on Debian 12's Python, 3.11.
TYPED_FOR_DEBIAN := integration/kernels/remote.py integration/spiffe/client.py $(wildcard integration/tests/scenarios/apps/*.py)
SCRIPTS := .ci/run clustermesh-server/src/enrolment/join.sh deploy/conda.sh deploy/container.sh deploy/image/build.sh deploy/image/notices.sh deploy/image/root.sh deploy/setup.sh deploy/start.sh deploy/start-test.sh deploy/release.sh deploy/rpm.sh deploy/static-cni.sh deploy/synced.sh integration/clippy.sh integration/areas.sh integration/snapshot.sh integration/busy.sh integration/kafka/run.sh integration/promises.sh \
	integration/kube/gateway-api/build.sh integration/lint/new.sh integration/features/check.sh integration/references/frr.sh integration/kernels/check integration/kernels/count-policies integration/kernels/node integration/kernels/run integration/tests/scenarios/diagnosis/tables/tools.sh integration/tests/scenarios/machines/groups/provision.sh
ACTIONLINT := $(TOOLS)/bin/actionlint
MYPY := $(TOOLS)/lint/bin/mypy --strict --cache-dir=/dev/null
CLIPPY := $(SYNCED) integration/clippy.sh
lint: setup-demo ## Format, clippy, docs, dependency rules; changes nothing
	@deploy/setup.sh lint
	@cargo fmt --all --check
	$(STEP) "clippy" $(CLIPPY) $(WORKSPACE) --all-targets
	$(STEP) "clippy on the eBPF programs" $(CLIPPY) --locked -p clustermesh-ebpf-programs -p clustermesh-ebpf-runtime \
		--features clustermesh-ebpf-runtime/programs --profile ebpf
	$(STEP) "documentation" env RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(WORKSPACE) --no-deps --quiet
	@integration/wording.py --self-test && integration/wording.py
	@integration/links.py --self-test && integration/links.py
	$(STEP) "commands of the docs" $(CARGO) test --quiet --locked -p clustermesh-features -p clustermesh-cli --lib args::documented
	@integration/imports.py --self-test && integration/imports.py
	@ebpf/stack.py --self-test
	@integration/figures.py --self-test
	@deploy/start-test.sh
	$(STEP) "scripts" bash -c '$(MYPY) $(TYPED) && $(MYPY) --python-version 3.11 $(TYPED_FOR_DEBIAN) && shellcheck -x -P SCRIPTDIR $(SCRIPTS)'
	$(STEP) "new Python and Go files" integration/lint/new.sh
	$(STEP) "types of the web UI" $(TOOLS)/typescript/node_modules/.bin/tsc -p cli/src/ui/page
	@if [ -x $(ACTIONLINT) ]; then $(ACTIONLINT); else echo "the workflow is not checked: actionlint needs micromamba" >&2; fi
	$(STEP) "cargo features" integration/features/check.sh "$(WORKSPACE)" "$(SHIPPED)" "$(SHIPPED) $(BENCHMARKS)"
	$(STEP) "dependency rules" cargo deny --log-level error check -D unnecessary-skip -D unmatched-skip bans licenses sources

advisories: ## Check the dependencies against RustSec's database, which it downloads
	@deploy/setup.sh build lint
	$(STEP) "advisories" cargo deny check advisories

# integration/nextest.toml says which tests are in the gate, which in each area, and how many run at a time.
NEXTEST_FLAGS := --config-file integration/nextest.toml $(TEST_JOBS:%=--test-threads %)
NEXTEST := $(CARGO) nextest run $(NEXTEST_FLAGS)
AREAS := apps diagnosis egress encryption fabric kafka kube machines matrix network package policy store upgrade
# No test of the gate needs the benchmarks.
GATE := $(WORKSPACE) --exclude clustermesh-bench
RUN_GATE := env CLUSTERMESH_UNTIMED=1 $(NEXTEST) $(GATE)
.PHONY: $(AREAS:%=test-%) $(AREAS:%=area-%)

reference: test-programs ## Rewrite the generated pages of docs/reference, and the CRDs
	@UPDATE=1 $(NEXTEST) $(GATE) -E 'test(the_reference_pages) | test(/^crds::/)'

test-programs: setup-test ## Build the programs and tests of the gate
	$(STEP) "building the programs and their tests" $(CARGO) build $(GATE) --bins --tests

test: test-programs #! The gate: unit, property and packet tests, and the main scenarios in network namespaces
	$(STEP) "running the tests" $(RUN_GATE)

# integration/features/Cargo.toml says why that package is selected, too.
ONE_CRATE = --locked -p clustermesh-features -p clustermesh-$(patsubst clustermesh-%,%,$(or $(P),$(error name a crate, such as P=node-core)))
check: setup-demo ## Clippy and the unit tests of one crate (P=node-core; ONLY=policy: the tests with that in their names)
	$(STEP) "clippy" $(CLIPPY) $(ONE_CRATE) --tests
	$(STEP) "unit tests" $(CARGO) test --quiet $(ONE_CRATE) $(if $(filter %cni %multicall,$(P)),--bins,--lib) $(ONLY)

# The other programs are unlinked first, so that a scenario cannot start one of an earlier build.
scenario: STARTED = clustermesh $(addprefix clustermesh-,server node cni wireguard $(WITH)) $(LAB)
scenario: setup-test ## The scenarios with ONLY in their names; builds server, agent and CLI (WITH="proxy bgp runtime vm kubernetes": further programs)
	@$(SYNCED) rm -f $(addprefix $(abspath $(BUILT))/,$(filter-out $(STARTED),$(PRODUCT) $(KUBE_CLIENTS)))
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(STARTED))
	@$(NEXTEST) --locked -p clustermesh-features -p clustermesh-integration --test scenarios --ignore-default-filter \
		$(or $(ONLY),$(error name a scenario, such as ONLY=a_new_pod))

test-loaded: test-programs ## The gate beside busy loops, where it must pass, too (LOOPS=8)
	$(STEP) "running the tests beside busy loops" integration/busy.sh $(or $(LOOPS),8) $(RUN_GATE)

$(AREAS:%=test-%): test-%:
	@integration/areas.sh run $* $(MAKE) --no-print-directory area-$* IN_TURN=

# Each area builds only what it needs.
area-encryption area-machines area-network area-policy area-store: references
area-encryption area-network: layout-next
area-policy: http-clients
area-egress area-machines area-package area-store area-upgrade: older
# Only its demo rows use the release.
area-kube: $(if $(IN_TURN),,older)
area-package: setup-package
area-apps: setup-apps
area-encryption: setup-kernels
area-fabric: setup-fabric
area-kafka: setup-kafka
area-machines: setup-machines
# An area's further steps. One that has passed is not repeated when the area resumes.
ONCE := integration/areas.sh step
MAKE_ONCE = $(ONCE) $(MAKE) --no-print-directory
area-package: MORE = $(MAKE_ONCE) cli-from-git demo
area-kube: MORE = $(MAKE_ONCE) demo-kube CONFORMANCE=1 && \
	$(if $(GATEWAY_API_CRDS),$(MAKE_ONCE) gateway-conformance,echo "Gateway API's suite is left out: it needs GATEWAY_API_CRDS") && \
	$(foreach row,cloud connectors connectors-invited git guides nat ports released roster srv6 via,$(MAKE_ONCE) demo-kube ONLY=$(row) &&) $(MAKE_ONCE) demo-kube ONLY=nat64 IPV6=b && \
	$(MAKE_ONCE) demo-kube ONLY=upgrade,reinstall,nodes-replaced && \
	$(MAKE_ONCE) demo-kube ONLY=lifecycle OPTIMISED=1
area-store: MORE = $(MAKE_ONCE) -j2 judged-1 judged-3 WHOSE=ours && \
	$(ONCE) $(CARGO) test --quiet $(WORKSPACE) --features clustermesh-sim/mutants --test mutants
RUN_AREA := integration/areas.sh tests integration/snapshot.sh '$(CARGO_IN_COPY) nextest list $(WORKSPACE)' $(NEXTEST_FLAGS)
# With IN_TURN=1, as in CI, only those scenarios run that the gate leaves out, untimed.
$(AREAS:%=area-%): area-%: setup-test build
	$(STEP) "tests of $*" $(if $(IN_TURN),$(RUN_GATE) --ignore-default-filter -E 'binary(scenarios) & test(/^$*::/) - default()',$(RUN_AREA) --profile $*)
	@$(if $(IN_TURN),,$(MORE))

test-changed: ## The areas whose inputs have changed since their last pass
	@integration/areas.sh stale | sed 's/^/test-/' | xargs -r $(MAKE) --no-print-directory -k

test-%: setup-test references http-clients layout-next build
	$(NEXTEST) $(WORKSPACE) --ignore-default-filter -E 'test($*) | (binary(/^($*|scenarios)$$/) - binary(scenarios))'

promises: setup-test build ## Every promised time, alone on the machine: median and worst of 20 trials (TRIALS=n)
	@integration/promises.sh $(or $(TRIALS),20) '$(BUILT)/clustermesh-demo --all' '$(NEXTEST) $(WORKSPACE) --profile promises'

year: setup-test older ## Three clusters and two VMs through 400 days of events (SEED=n DAYS=n ONLY=KINDS EVENTS=LIST FAILURES=n; RELEASED=1: on the last release)
	$(STEP) "building the programs" $(CARGO) build $(WORKSPACE) $(addprefix --bin ,$(FOUR_USES) $(LAB) clustermesh-year)
	$(STEP) "running the year" $(CARGO_TARGET_DIR)/debug/clustermesh-year $(SEED:%=--seed %) $(DAYS:%=--days %) $(ONLY:%=--only %) $(FAILURES:%=--failures %) \
		$(if $(EVENTS),--events "$(EVENTS)") $(if $(filter 1,$(RELEASED)),--programs "$$(integration/older/build.sh)")

test-all: test $(AREAS:%=test-%) test-loaded promises year ## The gate, all areas, the gate under load, promises, a year, then new seeds and longer runs
	$(STEP) "examples in the documentation" $(CARGO) test --quiet $(WORKSPACE) --doc
	$(STEP) "property tests with new seeds" env -u PROPTEST_RNG_SEED $(CARGO) test --quiet $(WORKSPACE) --lib
	$(STEP) "a million Jobs" $(CARGO) test --quiet $(WORKSPACE) --lib a_million_jobs -- --ignored
	$(STEP) "failover in all combinations" $(CARGO) test --quiet $(WORKSPACE) --test scenarios failover::long -- --ignored --test-threads=1
	$(STEP) "Cilium's clustermesh-apiserver as a peer" $(MAKE) --no-print-directory cilium
	$(STEP) "the AWS driver against moto" $(MAKE) --no-print-directory moto
	$(STEP) "random operations on etcd and on ours" $(MAKE) --no-print-directory differential SEEDS=500
	$(STEP) "simulated groups of replicas" $(MAKE) --no-print-directory sim SEEDS=1000
	$(STEP) "power cuts" $(MAKE) --no-print-directory power CUTS=1000
	$(STEP) "random inputs" $(MAKE) --no-print-directory fuzz SECONDS=60
	$(STEP) "all truth tables of network policies" $(MAKE) --no-print-directory truth
	$(STEP) "Kubernetes' own tests of network policies" $(MAKE) --no-print-directory kube-conformance POLICY=1

differential: setup build ## Random operations on etcd and on ours, answers compared (SEEDS=n, or SEED=n again)
	@$(if $(SEED),SEED=$(SEED)) SEEDS=$(or $(SEEDS),50) $(CARGO) test $(WORKSPACE) --test scenarios store::differential -- --nocapture

sim: setup-demo ## Simulated groups of replicas, seed after seed (SEEDS=1000 SEED=1 STEPS=60 JOBS=all processors)
	@$(CARGO) build --locked --release -p clustermesh-sim
	@$(CARGO_TARGET_DIR)/release/clustermesh-sim --seed $(or $(SEED),1) --seeds $(or $(SEEDS),1000) --steps $(or $(STEPS),60) $(if $(JOBS),--jobs $(JOBS))

faults: setup build ## Faults under load with real processes (ONLY=leader_alone: one scenario)
	@$(CARGO) test $(WORKSPACE) --test scenarios -- --nocapture $(or $(ONLY),store::faults)

power: setup-demo ## Power cuts under the Raft log on a FUSE disk (CUTS=1000 SEED=1)
	@$(CARGO) build $(WORKSPACE) --bin clustermesh-power
	@$(CARGO_TARGET_DIR)/debug/clustermesh-power cuts --cuts $(or $(CUTS),1000) --seed $(or $(SEED),1)

WHOSE ?= ours
judges: setup build ## The test suites of etcd's clients, against ours (WHOSE=etcd: against etcd; one group: judged-1, judged-3)
	@$(MAKE) --no-print-directory -j2 judged-1 judged-3

judged-1 judged-3: judged-%:
	@integration/references/judge.sh $(WHOSE) $* integration/references/judged-$(WHOSE)-$*.table

truth: setup build ## Truth tables of network policies: compared with cyclonus, then each cell tried by a connection (JUDGE=0: only tried)
	$(if $(filter 0,$(JUDGE)),,$(STEP) "comparing the tables with cyclonus" integration/truth/tables.py --judge)
	@TABLES=all $(CARGO) test $(WORKSPACE) --test scenarios policy::truth -- --nocapture

fuzz: setup-demo ## Random inputs for everything that reads bytes of others (TARGET=name, otherwise all; SECONDS=60 for each)
	@for target in $(or $(TARGET),$(notdir $(wildcard fuzz/corpus/*))); do $(SYNCED) fuzz/run.sh $$target $(or $(SECONDS),60); done

# The one optimised build, for packages, image and benchmarks. Selecting the workspace would enable the features of its tests.
SHIPPED := --locked $(addprefix -p clustermesh-,bgp cli cni encryption kubernetes multicall node proxy runtime server vm-agent)
BENCHMARKS := -p clustermesh-bench -p clustermesh-integration
RELEASE := env RUSTC_WORKSPACE_WRAPPER=$(abspath $(CARGO_TARGET_DIR))/sources/deploy/static-cni.sh $(CARGO) build --release $(SHIPPED)
# Builds the shipped programs, the benchmarks, and further programs by name.
optimised = $(STEP) "building optimised programs" $(RELEASE) $(BENCHMARKS) $(addprefix --bin ,$(PRODUCT) $(LAB) clustermesh-bench $(1))
dist: setup-demo ## Pack programs, units and sample configurations for machines without sources into dist/, with checksums and an SBOM
	$(STEP) "building optimised programs" $(RELEASE) $(addprefix --bin ,$(PRODUCT))
	@deploy/dist.sh $(CARGO_TARGET_DIR)/release dist
	@deploy/deb.sh $(CARGO_TARGET_DIR)/release dist
	@cd dist && sha256sum -- *.tar.gz *.deb *.cdx.json >SHA256SUMS

# What the image holds of ours.
IMAGE := $(sort $(filter clustermesh%,$(shell sed 's/.*=//' deploy/image/contents)))
# The architecture in ARCH, if this machine has another one.
CROSS = $(filter-out $(shell dpkg --print-architecture),$(ARCH))
image release: TARGET = $(CROSS:arm64=aarch64-unknown-linux-gnu)
image release: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER = aarch64-linux-gnu-gcc
image: ## Build the container image into dist/, as a file for ctr and docker (IMAGE_NAME=clustermesh:VERSION ARCH=arm64)
	$(STEP) "installing what building needs" deploy/setup.sh build image $(CROSS)
	$(STEP) "building optimised programs" $(RELEASE) $(TARGET:%=--target %) $(addprefix --bin ,$(IMAGE) $(KUBE_CLIENTS))
	@mkdir -p dist
	@ARCH=$(ARCH) deploy/image/build.sh $(CARGO_TARGET_DIR)$(TARGET:%=/%)/release dist/clustermesh-image$(CROSS:%=-%).tar $(IMAGE_NAME)

# Only here do programs get a stamp. Labs cannot use one that names a published image.
release: STAMP = env CLUSTERMESH_RELEASE=1 CLUSTERMESH_COMMIT=$(shell git rev-parse HEAD | cut -c1-12) CLUSTERMESH_IMAGE_REPOSITORY=$(IMAGE_REPOSITORY)
release: export ARCH ?= arm64
release: ## Build all files of a release into dist/ (IMAGE_REPOSITORY=REGISTRY/clustermesh SIGNING_KEY=FILE; ARCH=amd64: without arm64)
	@deploy/release.sh check
	$(STEP) "installing what a release needs" deploy/setup.sh release $(CROSS)
	$(STEP) "building optimised programs" $(STAMP) $(RELEASE) $(addprefix --bin ,$(PRODUCT) $(IMAGE))
	$(if $(TARGET),$(STEP) "building for $(CROSS)" $(STAMP) $(RELEASE) --target $(TARGET) $(addprefix --bin ,$(IMAGE) clustermesh-vm))
	@deploy/release.sh check
	$(STEP) "packing" $(STAMP) $(if $(TARGET),CROSS_PROGRAMS=$(CARGO_TARGET_DIR)/$(TARGET)/release) \
		deploy/release.sh pack $(CARGO_TARGET_DIR)/release dist $(WITH_FILES)

try-release: setup-package test-programs older ## Connect two clusters and join VMs with the files in dist/ alone
	$(STEP) "trying the files" env CLUSTERMESH_RELEASE_FILES=$(abspath dist) $(RUN_GATE) --ignore-default-filter -E 'test(/^package::dist::/)'

# The workspace may enable a feature that the CLI alone lacks. Cargo takes the last commit, without later changes.
cli-from-git: INSTALLED = $(abspath $(CARGO_TARGET_DIR))/installed
cli-from-git: ## Install the CLI as the README says, from this repository into the target directory
	$(STEP) "installing the CLI" cargo install --locked --debug --force --git file://$(CURDIR) --rev $(shell git rev-parse HEAD) \
		--target-dir $(INSTALLED) --root $(INSTALLED) clustermesh-cli
	@$(INSTALLED)/bin/clustermesh --version

hubble: build ## Cilium's `hubble` and `hubble-relay` on flows of ours (ten minutes to build them, once; HUBBLE_DASHBOARDS=DIR checks its dashboards)
	@deploy/setup.sh test go
	$(STEP) "building hubble" integration/hubble/build.sh
	$(STEP) "building an OpenTelemetry collector" integration/hubble/build.sh collector
	@HUBBLE_PROGRAMS="$$(integration/hubble/build.sh)" COLLECTOR="$$(integration/hubble/build.sh collector)/collector" \
		$(CARGO) test $(WORKSPACE) --test scenarios -- --ignored --nocapture network::observe policy::traces

ui: build ## The page of `clustermesh ui` in Chromium, on made-up answers and on real meshes (SCREENSHOTS=DIR)
	@deploy/setup.sh browser
	@integration/ui/browser.py $(if $(SCREENSHOTS),--screenshots $(SCREENSHOTS))
	@$(if $(SCREENSHOTS),SCREENSHOTS=$(abspath $(SCREENSHOTS))/real) $(CARGO) test $(WORKSPACE) --test scenarios -- \
		--ignored --nocapture --test-threads 1 network::page failover::picture

site: ## The docs as a site with search, in dist/site (CHECK=1 tries it in Chromium)
	@deploy/setup.sh site $(if $(filter 1,$(CHECK)),browser)
	@python3 -B integration/book.py
	@$(if $(filter 1,$(CHECK)),integration/ui/browser.py --site dist/site)

cilium: setup build ## Cilium's `clustermesh-apiserver` as a peer of ours (ten minutes to build it and Kubernetes, once)
	$(STEP) "building Cilium's clustermesh-apiserver" integration/hubble/build.sh clustermesh-apiserver
	$(STEP) "building Kubernetes" integration/kube/build.sh
	@export CILIUM_PROGRAMS="$$(integration/hubble/build.sh clustermesh-apiserver)" KUBE_PROGRAMS="$$(integration/kube/build.sh)"; \
		$(CARGO) test $(WORKSPACE) --test scenarios network::cilium -- --ignored --nocapture

moto: setup-demo ## The AWS driver against moto's EC2
	@deploy/setup.sh moto
	@MOTO_PYTHON=$(TOOLS)/clouds/bin/python \
		$(CARGO) test $(WORKSPACE) --test drivers moto -- --ignored

KERNELS ?= 5.10 6.1 6.12
kernels: setup-demo ## eBPF programs and WireGuard devices on other kernels, in VMs (KERNELS="6.1 6.12" ONLY=conformance, or DIST=1: a short test of the objects in dist/); not part of test
	@deploy/setup.sh kernels
	@$(if $(ONLY),ONLY=$(ONLY)) $(if $(filter 1,$(DIST)),TARBALL="$$(echo $(abspath dist)/*.tar.gz)") $(SYNCED) integration/kernels/check $(KERNELS)

count-policies: setup ## Which TracingPolicies of a directory load (POLICIES=DIR; KERNEL=6.1: in a VM); not part of test
	@$(SYNCED) integration/kernels/count-policies "$(abspath $(POLICIES))" $(KERNEL)

bench: setup ## Figures beside other products, as ratios (ROUNDS=60, ONLY=policy,tunnel-tcp)
	$(call optimised)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench network $(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

bench-figures: older ## Measure all rows of docs/benchmarks.md; nothing else may run
	@$(MAKE) bench-encryption bench bench-fabric bench-proxy
	@$(MAKE) bench-store ONLY=put-64,put-64-p99,get-lin,watch-1000
	@$(MAKE) bench-store ROUNDS=1 ONLY=gap-leader,gap-follower,mem-1m,restart-1m,history-put-64,history-object
	@$(MAKE) bench-mesh SIZE=full SECONDS=60
	@$(MAKE) bench-scale NODES=330,33000 SECONDS=20 ONLY=agent,server
	@$(MAKE) bench-scale NODES=33000 SECONDS=20 ONLY=agent FULL=1
	@$(MAKE) bench-runtime EXECS=100000
	@$(MAKE) bench-vm bench-kube ROUNDS=1

bench-docs: ## Rewrite the marked tables of the docs from bench-results (ONLY=vm,chaining: those of some files there)
	@integration/figures.py $(ONLY:%=--only %)

REPLICAS ?= 3
ROUNDS ?= 3
bench-store: setup ## The store against etcd, as ratios (REPLICAS=1 or 3, ROUNDS=3, ONLY=put-64,get-lin)
	@integration/references/debian.sh
	$(call optimised)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench store --replicas $(REPLICAS) --rounds $(ROUNDS) $(if $(ONLY),--only $(ONLY))

bench-mesh: setup-demo ## One server in a mesh of many clusters: lag, memory, processor time; ten idle clusters against the last release; joining 30 clusters (SIZE=small or full, SECONDS=600, CLUSTERS=30; ONLY=load, idle or roster)
	$(call optimised)
ifeq ($(or $(ONLY),load),load)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench mesh --size $(or $(SIZE),small) $(if $(SECONDS),--seconds $(SECONDS))
endif
ifeq ($(or $(ONLY),idle),idle)
	@released=$$(integration/older/build.sh --optimised clustermesh $(addprefix clustermesh-,server node cni wireguard)) && \
		$(CARGO_TARGET_DIR)/release/clustermesh-bench mesh --idle-against "$$released"
endif
ifeq ($(or $(ONLY),roster),roster)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench mesh --roster $(or $(CLUSTERS),30)
endif

bench-scale: setup-demo ## Large meshes of synthetic nodes (ONLY=agent,server,controller; NODES=330,3300,33000; CLEAR=1: no WireGuard; FULL=1: more features)
	$(call optimised,clustermesh-kubernetes)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench scale $(if $(NODES),--nodes $(NODES)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(ONLY),--only $(ONLY)) $(if $(CLEAR),--clear) $(if $(FULL),--full)

soak: setup ## Disk and memory of the store over many puts on the same keys (PUTS=10000000)
	$(call optimised)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench soak --puts $(or $(PUTS),10000000)

bench-kube: setup ## Kubernetes: networks of new pods, Services beside kube-proxy, and its API server on our store against etcd (ROUNDS=3, ONLY=cni-add,api-list)
	$(STEP) "getting Kubernetes" integration/kube/build.sh prebuilt
	$(call optimised,$(IMAGE) $(KUBE_CLIENTS))
	@deploy/setup.sh kube
	@traefik=$$(deploy/conda.sh traefik=3.7.1) || echo "the row of Traefik is left out: it needs micromamba" >&2; \
		$(CARGO_TARGET_DIR)/release/clustermesh-bench kube --kubernetes "$$(integration/kube/build.sh prebuilt)" \
		$${traefik:+--traefik "$$traefik/traefik"} --rounds $(ROUNDS) $(if $(ONLY),--only $(ONLY))

bench-encryption: setup ## Our WireGuard device against wireguard-go and boringtun, as ratios (ROUNDS=60, ONLY=wg-go,wg-rotate)
	@deploy/setup.sh nebula
	$(call optimised)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench encryption $(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

bench-vm: setup ## Machines outside Kubernetes: joining, at rest, dying, moving (ROUNDS=3, ONLY=vm-serves,vm-moved)
	@deploy/setup.sh nebula
	$(call optimised)
	@ulimit -n $$(ulimit -H -n); \
		$(CARGO_TARGET_DIR)/release/clustermesh-bench vm $(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

bench-runtime: setup-demo ## Runtime security on against off (ROUNDS=5, EXECS=1000000)
	$(call optimised)
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench runtime --runtime $(CARGO_TARGET_DIR)/release/clustermesh-runtime \
		$(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(EXECS),--execs $(EXECS))

bench-proxy: setup-demo ## The node's proxy against HAProxy, Traefik and an installed Envoy (ROUNDS=60, ONLY=http1-haproxy,routes-cpu; RELEASED=PROXY-OF-THE-LAST-RELEASE)
	@deploy/setup.sh proxies
	$(call optimised)
	@traefik=$$(deploy/conda.sh traefik=3.7.1) || echo "the rows of Traefik are left out: it needs micromamba" >&2; \
		envoy=$$(command -v envoy || true); \
		$(CARGO_TARGET_DIR)/release/clustermesh-bench proxy \
		--proxy $(CARGO_TARGET_DIR)/release/clustermesh-proxy --agent $(CARGO_TARGET_DIR)/release/clustermesh-node \
		--nginx $(TOOLS)/nginx/usr/sbin/nginx --haproxy $(TOOLS)/haproxy/usr/sbin/haproxy \
		$${traefik:+--traefik "$$traefik/traefik"} $${envoy:+--envoy "$$envoy"} $(RELEASED:%=--released %) \
		$(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

bench-fabric: setup-demo setup-fabric ## The balancer, BGP, L2 failover and NAT64 against nftables, GoBGP, keepalived and tayga (ROUNDS=60, ONLY=bgp-time,l2-failover)
	$(call optimised,$(KUBE_CLIENTS))
	@$(CARGO_TARGET_DIR)/release/clustermesh-bench fabric $(if $(filter-out file,$(origin ROUNDS)),--rounds $(ROUNDS)) $(if $(ONLY),--only $(ONLY))

clean: ## Remove build output and whatever a killed lab left behind
	@if [ -x $(CARGO_TARGET_DIR)/debug/clustermesh-lab ]; then $(CARGO_TARGET_DIR)/debug/clustermesh-lab clean; fi
	@cargo clean
	@rm -rf bench-results
