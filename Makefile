SHELL := /bin/bash
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PROGRAMS := agent/fastpath/router.o
INSTALL_COMPILER = bash deploy/packages.sh compiler
CHECK_PRIVILEGES = $(PYTHON) -I swarm/linux/capabilities.py

# Without compiled modules, every process that the tests start would compile the source again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help privileges runtime test-unit coverage hooks demo demo-docker demo-encrypted demo-migrate demo-stack test test-tools test-all test-release release-check test-pythons test-many-nodes test-machines test-distribution test-migration-kernel record check docs soak combinations projects histories container-histories endure bench install package image lock clean
help:
	@echo "Overswarm: containers on different hosts share private networks."
	@echo
	@echo "  make demo            see it work: three hosts on this machine, one network (30 s after the installation)"
	@echo "  make demo-docker     the same with stock Docker engines"
	@echo "  make demo-stack      Traefik, a web application and PostgreSQL, through an update and the loss of a node"
	@echo "  make demo-encrypted  an encrypted network, under a stock kernel in an emulated machine"
	@echo "  make demo-migrate    take over a Docker swarm while its containers keep running"
	@echo
	@echo "  make test-unit       the tests that need neither root nor system packages"
	@echo "  make test            the tests for every change (6 minutes on two cores); ARGS='-k name' is passed to pytest"
	@echo "  make test-all        the other tests of CI: failures, the current Docker and Podman, packages, a stock kernel"
	@echo "  make test-distribution  a few of these with the distribution's Docker and Podman"
	@echo "  .ci/run [JOB...]     what CI runs: all of the above and make check; .ci/run --list names the jobs"
	@echo "  make release-check   the whole release procedure, in stages that can be continued and repeated (ARGS=--help)"
	@echo "  make test-release    variants and the endurance test, to run before a release; not part of CI"
	@echo "  make test-pythons    a part of these: make demo and make test with each newer Python; PYTHONS='3.11 trixie' selects others"
	@echo "  make test-many-nodes another part: forty daemons recover from a partition; needs an idle host"
	@echo "  make test-machines   the last part of these: the packages on emulated x86-64 and arm64 machines"
	@echo "  make test-migration-kernel  a half-migrated swarm under a stock kernel in an emulated machine; not part of CI"
	@echo "  make record          record the results of a real Docker swarm for tests/conformance again"
	@echo "  make check           format, lint, types, imports, spelling"
	@echo "  make hooks           run the fast checks before every commit"
	@echo "  make coverage        make test with branch coverage, daemons included; the report is in build/coverage/html"
	@echo "  make soak            simulated managers under random faults: SEEDS=1000 FIRST=0 (CORES=1: only Raft; SCHEDULER=1: only the scheduler; JOINT=1: with agents and gossip)"
	@echo "  make combinations    random clusters with real packets, compared with a model: SEEDS=1000 FIRST=0"
	@echo "  make projects        generated Compose projects, deployed with Compose and with swarm deploy: SEEDS=200 FIRST=0 (ARGS=--help)"
	@echo "  make histories       random histories of services, compared with a real Docker swarm: SEEDS=300 FIRST=0 (ARGS=--help)"
	@echo "  make container-histories  the same for standalone containers and their networks: SEEDS=40 FIRST=0 (ARGS=--help)"
	@echo "  make endure          real daemons and engines under random operations and faults: MINUTES=30 SEED=1 (ARGS=--help)"
	@echo "  make bench           the manual's measurements: ONLY='fastpath names' selects some, RUNS=3 repeats them"
	@echo
	@echo "  make package         build a .deb, an .rpm and a tarball in dist/; ARCH=aarch64 builds them for arm64"
	@echo "  make image           build a container image that runs the daemon"
	@echo "  make docs            build the manual as a site in build/docs/site"
	@echo "  make install         install everything into $(VENV); the other targets do this first"
	@echo "  make lock            update the locked library versions"
	@echo "  make clean           remove what make created in this directory"
	@echo
	@echo "demo, endure and bench need root, and --privileged in a container. Without that, test skips what it cannot run."

$(STAMP): pyproject.toml deploy/requirements.txt deploy/build_stubs.py deploy/prepare.sh deploy/packages.sh $(shell find proto -name '*.proto')
	@PYTHON=$(PYTHON) VENV=$(VENV) bash deploy/prepare.sh
	@touch $@

$(PROGRAMS): $(wildcard agent/fastpath/*.[ch]) deploy/build_programs.py | $(STAMP)
	@$(INSTALL_COMPILER)
	@$(BIN)/python deploy/build_programs.py

# It comes first among prerequisites, so that nothing is installed in vain. prepare.sh reports a missing Python.
privileges:
	@! command -v $(PYTHON) > /dev/null || $(CHECK_PRIVILEGES)

# What the daemon needs. Targets that start no daemon depend only on $(STAMP), and need no root.
runtime: $(STAMP)
	@bash deploy/packages.sh run

install: runtime $(PROGRAMS)

# The demos do not wait for the installation of a compiler.
demo: privileges runtime
	@[ -e $(PROGRAMS) ] || echo "==> this demo runs without the fast path; 'make install' adds it"
	@$(BIN)/swarm lab demo

demo-docker: privileges runtime
	@bash deploy/packages.sh engine
	@$(BIN)/swarm lab demo-docker

demo-migrate: privileges runtime
	@bash deploy/packages.sh engine
	@$(BIN)/swarm lab demo-migrate

demo-stack: privileges runtime
	@bash deploy/packages.sh engine
	@$(WITH_ENGINES) PYTHONPATH=$(CURDIR)/tests $(BIN)/python -m support.application.demo

# HERE=1 uses this machine's own kernel.
demo-encrypted: runtime
	@if [ -n "$(HERE)" ]; then $(BIN)/swarm lab demo --encrypted; \
	else cd tests && PYTHONPATH=$(CURDIR)/tests $(CURDIR)/$(BIN)/python -m kernel.demo; fi

check: $(STAMP)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/codespell README.md CHANGELOG.md docs proto swarm swarmctl manager agent deploy tests

ARGS ?=

# The tests mostly wait for daemons, so there are more workers than two cores.
PYTEST = $(BIN)/pytest --numprocesses 4 --dist loadgroup --no-loadscope-reorder
# Puts the current Docker, Compose and Podman first on PATH.
WITH_ENGINES = engines=$$(bash deploy/prepare-programs.sh engines) && PATH=$$engines:$$PATH

# Tests that lack privileges or a package are skipped. Without privileges, Docker and the fast path are of no use.
test: $(STAMP)
	@if $(CHECK_PRIVILEGES) 2> /dev/null; then \
	  bash deploy/packages.sh --optional run compiler engine test && \
	  $(MAKE) --silent --no-print-directory $(PROGRAMS) INSTALL_COMPILER=true; \
	else bash deploy/packages.sh --optional run test; fi
	$(PYTEST) -m "not long and not release" --costs 10 $(ARGS)

test-unit: $(STAMP)
	$(PYTEST) --numprocesses auto -m "not long and not release" tests/unit tests/trace tests/sim $(ARGS)

# The report is written even if a test fails.
coverage: runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test
	rm -rf build/coverage
	$(BIN)/coverage run $(PYTEST) -m "not long and not release" $(ARGS); status=$$?; \
	$(BIN)/coverage combine --quiet && $(BIN)/coverage report && $(BIN)/coverage html && exit $$status

hooks: $(STAMP)
	$(BIN)/pre-commit install

test-tools: runtime $(PROGRAMS)
	@bash deploy/packages.sh engine compose podman package test browser monitoring discovery resolvers hosts ssh wireguard node kernel

test-all: test-tools
	$(WITH_ENGINES) $(PYTEST) -m "(long or hypothesis) and not release" --hypothesis-profile all --costs 60 $(ARGS)

# Emulation is slow, so these tests run alone.
MACHINE_TESTS = tests/hosts/test_machines.py
# Forty daemons take all of two cores, so these run alone, too.
MANY_NODES_TESTS = tests/lab/test_many_nodes.py

test-release: test-tools
	@bash deploy/packages.sh acme
	$(WITH_ENGINES) $(PYTEST) --numprocesses 2 -m release --ignore $(MACHINE_TESTS) --ignore $(MANY_NODES_TESTS) --costs 60 $(ARGS)
	$(if $(ARGS),,$(MAKE) test-pythons test-many-nodes test-machines)

release-check: privileges $(STAMP)
	@$(BIN)/python -m deploy.testing.release_check $(ARGS)

# A version stands for conda-forge's build, and the name of a Debian release for its own Python on a bare system.
# CI runs all of these tests with the oldest Python, but only some with the newest. Debian 13 has 3.13.
PYTHONS ?= 3.12 trixie 3.14 newest

test-pythons: privileges
	@set -e; for python in $(PYTHONS); do case $$python in \
	  [0-9]*|newest) deploy/testing/with-python.sh $$python make demo test ;; \
	  *) FRESH_RELEASE=$$python deploy/testing/fresh.sh make demo test ;; \
	esac; done

test-many-nodes: runtime $(PROGRAMS)
	@bash deploy/packages.sh test
	$(BIN)/pytest $(MANY_NODES_TESTS) $(ARGS)

test-machines: runtime
	@bash deploy/packages.sh test hosts kernel machines
	$(BIN)/pytest $(MACHINE_TESTS) $(ARGS)

test-distribution: test-tools
	$(PYTEST) --numprocesses 2 -m "distribution and not release" --costs 10 $(ARGS)

test-migration-kernel: runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test kernel
	$(BIN)/pytest tests/kernel/half_migrated.py $(ARGS)

record: runtime
	@bash deploy/packages.sh engine compose test kernel
	$(WITH_ENGINES) RECORD=1 $(BIN)/pytest tests/conformance/test_scenarios.py tests/conformance/test_outcomes.py $(ARGS)

SEEDS ?= 1000
FIRST ?= 0
CORES ?=

soak: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m support.managers.soak --seeds $(SEEDS) --first $(FIRST) $(if $(CORES),--cores) $(if $(SCHEDULER),--scheduler) $(if $(JOINT),--joint)

combinations: privileges runtime $(PROGRAMS)
	@PYTHONPATH=tests $(BIN)/python -m netns.combinations --seeds $(SEEDS) --first $(FIRST)

projects: SEEDS = 200
projects: runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test
	$(WITH_ENGINES) PYTHONPATH=$(CURDIR)/tests $(BIN)/python -m support.projects --seeds $(SEEDS) --first $(FIRST) $(ARGS)

histories: SEEDS = 300
container-histories: SEEDS = 40
histories container-histories: privileges runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test
	$(WITH_ENGINES) PYTHONPATH=$(CURDIR)/tests $(BIN)/python -m conformance.$(subst -,_,$@) --seeds $(SEEDS) --first $(FIRST) $(ARGS)

MINUTES ?= 30
SEED ?= 1

endure: privileges runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test
	$(WITH_ENGINES) $(BIN)/python -m tests.endurance --minutes $(MINUTES) --seed $(SEED) $(ARGS)

ONLY ?=
RUNS ?= 1

bench: runtime $(PROGRAMS)
	@bash deploy/packages.sh engine test bench
	$(WITH_ENGINES) $(BIN)/python -m tests.bench --runs $(RUNS) $(if $(ROUNDS),--rounds $(ROUNDS)) $(ONLY)

# The generator has an environment of its own, so that only "make docs" downloads it.
$(VENV)/docs/.installed: deploy/docs/requirements.txt | $(STAMP)
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --require-hashes --requirement $<
	@touch $@

docs: $(STAMP) $(VENV)/docs/.installed
	$(BIN)/python -m deploy.docs.build $(VENV)/docs/bin/zensical build/docs
	@echo "To read it: python3 -m http.server --bind 127.0.0.1 --directory build/docs/site"

FORMATS ?= deb rpm tar

package:
	@FORMATS='$(FORMATS)' bash deploy/package.sh

# Only what is committed becomes part of the image.
image:
	git archive HEAD | DOCKER_BUILDKIT=1 docker build --tag overswarm --file deploy/Dockerfile $(IMAGE_ARGS) -

LOCK = $(BIN)/uv pip compile --universal --python-version 3.11 --generate-hashes --quiet \
  --custom-compile-command "make lock"

lock: $(STAMP)
	$(BIN)/python -m pip install --quiet --upgrade uv
	$(LOCK) pyproject.toml --upgrade --extra dev --output-file deploy/requirements.txt
	$(LOCK) pyproject.toml --constraint deploy/requirements.txt --output-file deploy/requirements-run.txt
	$(LOCK) --upgrade --group docs --output-file deploy/docs/requirements.txt

clean:
	rm -rf $(VENV) build/docs build/coverage swarm/api/docker swarm/api/networkdb swarm/api/overswarm agent/fastpath/*.o
