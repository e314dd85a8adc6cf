# Run `make help` to list the targets. Each target installs what it needs.

VENV    := .venv
BIN     := $(VENV)/bin
# The system's Python is the default, because boards run that version.
PYTHON  ?= /usr/bin/python3
SUDO    := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# sudo removes these variables. edgekube needs them to find the user's kubeconfig and to print a usable URL.
EDGEKUBE = env KUBECONFIG="$$KUBECONFIG" SSH_CONNECTION="$$SSH_CONNECTION" /usr/local/bin/edgekube

# Every Python library comes from a lock file in requirements/.
TEST_LOCKS := requirements/build.txt requirements/runtime.txt requirements/test.txt

RUN_PACKAGES  := podman crun conmon netavark mosquitto iproute2 util-linux busybox-static python3-venv \
                 slirp4netns haproxy nftables curl ca-certificates e2fsprogs docker-registry xdelta3 btrfs-progs rsync restic rclone \
                 apprise
TEST_PACKAGES := $(RUN_PACKAGES) mosquitto-clients wireguard-go procps mount lz4 zstd etcd-server \
                 git gpg gpg-agent gpgv strace openssh-client

# The tests start Python thousands of times, so compiled modules must be cached.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help up down test coverage system-test hw-test bench lint format generate docs lock dist release clean

## List the targets.
help:
	@awk '/^## / { text[++count] = substr($$0, 4); next } \
		/^[a-z-]+:/ { sub(/:.*/, ""); for (i = 1; i <= count; i++) printf "%-12s %s\n", (i == 1 ? $$0 : ""), text[i] } \
		{ count = 0 }' Makefile

## Install edgekube on this machine and start a cluster. FLAGS are passed to `edgekube up`.
up:
	@PYTHON=$(PYTHON) tools/install $(RUN_PACKAGES)
	@$(SUDO) $(EDGEKUBE) up --demo $(FLAGS)

## Stop the cluster and keep its data. `sudo edgekube uninstall` removes everything.
down:
	@if command -v edgekube >/dev/null; then $(SUDO) "$$(command -v edgekube)" down; else echo "edgekube is not installed."; fi

KINDS := lint unit integration e2e
ONLY  ?= $(KINDS)
TESTS ?= tests/unit tests/integration tests/contract tests/e2e
JOBS  ?= $(shell nproc)

# Each kind of test has its own pytest run, so that a worker imports only the tests that it may run.
selected = $(if $(filter $(1),$(ONLY)),$(filter $(2),$(TESTS)))
UNIT        := $(call selected,unit,tests/unit%)
INTEGRATION := $(call selected,integration,tests/integration% tests/contract%)
E2E         := $(call selected,e2e,tests/e2e%)
NEEDS_ROOT  := $(INTEGRATION)$(E2E)
UNKNOWN     := $(filter-out $(KINDS),$(ONLY)) $(filter-out tests/unit% tests/integration% tests/contract% tests/e2e%,$(TESTS))

# The tests start kubectl, helm and podman thousands of times. Without GOGC, these programs spend half of each
# start collecting garbage. Without GOMAXPROCS, their idle threads take another sixth.
AS_ROOT := tools/as-root GOGC=1000 GOMAXPROCS=1
# A single sudo surrounds all runs, so that Ctrl-C reaches each of them. This prefix returns to the calling user.
AS_USER := $(if $(SUDO),$(if $(NEEDS_ROOT),setpriv --reuid $(shell id -u) --regid $(shell id -g) --init-groups --reset-env))
# The workers that run as root mount their own tmpfs.
IN_MEMORY := $(if $(AS_USER),tools/pytest-in-memory $(shell id -un))
# The tests reach no public server, and loading the system's CAs takes 35 ms for each TLS context.
# The unit tests keep these CAs, because they check that the cluster does not trust them.
NO_CAS  := SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/nonexistent
PYTEST  := $(BIN)/pytest -m "not extended" $(FLAGS)

# The unit tests rarely wait. The other tests often wait for a program, so they get two workers
# per processor.
RUN_LINT        := $(if $(filter lint,$(ONLY)),'$(AS_USER) $(MAKE) --no-print-directory lint')
RUN_UNIT        := $(if $(UNIT),'$(IN_MEMORY) $(AS_USER) $(PYTEST) -n $$(($(JOBS) + 1)) --dist worksteal $(UNIT)')
RUN_INTEGRATION := $(if $(INTEGRATION),'$(NO_CAS) $(PYTEST) -n $$((2 * $(JOBS))) --dist worksteal $(INTEGRATION)')
RUN_E2E         := $(if $(E2E),'$(NO_CAS) $(PYTEST) -n $$((2 * $(JOBS))) --dist loadgroup --no-loadscope-reorder $(E2E)')
RUNS_OF_TEST    := $(strip $(RUN_LINT) $(RUN_UNIT) $(RUN_INTEGRATION) $(RUN_E2E))

## Run the linters and the unit, integration, contract and end-to-end tests.
## ONLY=unit needs no sudo. ONLY=integration includes the contract tests. ONLY=e2e runs the end-to-end tests.
## TESTS="PATH ..." selects files or folders. FLAGS are passed to pytest.
test: $(VENV)/test.stamp $(if $(NEEDS_ROOT),$(VENV)/bytecode.stamp)
	$(if $(strip $(UNKNOWN)),$(error Cannot run $(strip $(UNKNOWN)). ONLY takes $(KINDS), and TESTS takes paths such as tests/unit/api))
	$(if $(RUNS_OF_TEST),,$(error ONLY and TESTS have no test in common))
	$(if $(NEEDS_ROOT),$(AS_ROOT)) tools/side-by-side $(RUNS_OF_TEST)

## Measure the coverage of the unit, integration and contract tests, and write a report to build/coverage/html.
coverage: $(VENV)/test.stamp
	mkdir -p build/coverage
	$(AS_ROOT) $(PYTEST) -n $$((2 * $(JOBS))) --dist worksteal $(UNIT) $(INTEGRATION) \
		-p pytest_cov --cov --cov-report term --cov-report html

## Run the long suite SUITE, or all of them with SUITE=all. Without SUITE, list the suites.
system-test: $(VENV)/test.stamp
	@DEB_PACKAGES='$(DEB_PACKAGES)' tools/system-test $(SUITE)

HW_VENV := build/hw-venv
BOARD   ?= local

## Run the hardware tests on this board, and write build/hardware-report.md. BOARD="USER@HOST ..." tests other boards over SSH.
## ALLOW=write,load,pods adds tests that do more than read. FLAGS are passed to pytest. See hw_tests/README.md.
hw-test: $(HW_VENV)/stamp
	$(if $(filter-out local,$(BOARD)),@command -v ssh >/dev/null || tools/install-packages openssh-client)
	$(HW_VENV)/bin/python -m pytest hw_tests $(BOARD:%=--board=%) --allow='$(ALLOW)' --report=build/hardware-report.md \
		$$([ -t 0 ] && echo --ask-sudo-password) $(FLAGS)

# The benchmark `boot` needs an emulated board, so it runs only on request.
BENCH ?= $(filter-out boot,$(basename $(notdir $(shell grep -l __main__ tests/benchmarks/*.py))))

## Run the benchmarks. BENCH=idle runs only tests/benchmarks/idle.py, and FLAGS are passed to it.
## RUNS=N sets the number of runs. PREVIOUS=COMMIT selects the commit to compare with, and PREVIOUS=none skips it.
bench: $(VENV)/test.stamp
	@failed=; for name in $(BENCH); do \
		tools/as-root RUNS='$(RUNS)' PREVIOUS='$(PREVIOUS)' $(BIN)/python tests/benchmarks/$$name.py $(FLAGS) || failed="$$failed $$name"; \
	done; [ -z "$$failed" ] || { echo "These benchmarks failed:$$failed" >&2; exit 1; }

## Check the formatting, lint rules, import contracts, types, generated files and names in docstrings.
lint: $(VENV)/test.stamp
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports
	tools/side-by-side '$(BIN)/mypy' '$(BIN)/python -m tools.generate --check && $(BIN)/python -m tools.stale_names'
	$(BIN)/python -m tools.stale_commands

## Format the code, and fix the lint errors that ruff can fix.
format: $(VENV)/test.stamp
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

## Regenerate the types and schemas from Kubernetes' published definitions, and the index of modules.
generate: $(VENV)/test.stamp
	$(BIN)/python -m tools.generate

DOCS_VENV := build/docs-venv

## Build the documentation site in build/site. A broken link or anchor fails the build.
docs: $(DOCS_VENV)/stamp
	$(DOCS_VENV)/bin/python -m tools.docs
	@echo "To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory build/site"

## Update requirements/*.txt after a change to pyproject.toml.
## UPGRADE=all or UPGRADE="NAME ..." selects newer versions.
lock:
	$(PYTHON) -m venv build/lock
	build/lock/bin/pip install --quiet --require-hashes --no-deps -r requirements/lock.txt
	build/lock/bin/python -m tools.lock $(UPGRADE)

# The targets that build packages use their own environment. They need none of the test tools.
BUILD_VENV     := build/venv
BUILD_PYTHON   := $(BUILD_VENV)/bin/python
BUILD_LOCKS    := requirements/build.txt requirements/runtime.txt requirements/release.txt
ARCHS          ?= arm64 amd64 armhf
PACKAGES_amd64 := binutils-x86-64-linux-gnu
PACKAGES_arm64 := binutils-aarch64-linux-gnu
# The Python libraries that have no wheel for armhf are cross-compiled.
PACKAGES_armhf := gcc-arm-linux-gnueabihf libc6-dev-armhf-cross patchelf
DEB_PACKAGES   := debian-archive-keyring git $(foreach arch,$(ARCHS),$(PACKAGES_$(arch)))
FORMAT         ?= deb

## Build Debian packages in dist/. ARCHS=arm64 builds only one.
## FORMAT=bundle also builds dist/bundle for boards without Internet access. FLAGS are passed to `edgekube admin bundle`.
## FORMAT=wheel builds a wheel and a source archive instead.
## FORMAT=image builds a container image of the server instead. BASE names another Debian base image.
dist: $(BUILD_VENV)/stamp
	$(if $(filter-out deb bundle wheel image,$(FORMAT)),$(error FORMAT must be deb, bundle, wheel or image))
ifneq ($(filter deb bundle,$(FORMAT)),)
	tools/install-packages $(DEB_PACKAGES)
	rm -f $(ARCHS:%=dist/edgekube_*_%.deb)
	$(BUILD_PYTHON) -m tools.deb $(ARCHS:%=--arch %)
endif
ifneq ($(filter bundle,$(FORMAT)),)
	$(BUILD_PYTHON) -m edgekube.cli.main admin bundle $(FLAGS) \
		$$(printf -- '--package %s ' $(ARCHS:%=dist/edgekube_*_%.deb))
endif
ifneq ($(filter wheel image,$(FORMAT)),)
	rm -f dist/edgekube-*
	$(BUILD_PYTHON) -m hatchling build --directory dist
endif
ifneq ($(filter image,$(FORMAT)),)
	podman build $(if $(BASE),--build-arg BASE=$(BASE)) --tag localhost/edgekube --file tools/Containerfile .
endif

## Build a signed release in dist/release. SIGNING_KEY names a key in your GnuPG keyring. See docs/development/releasing.md.
release: $(BUILD_VENV)/stamp
	tools/install-packages $(DEB_PACKAGES) gpg gpg-agent
	$(BUILD_PYTHON) -m tools.release $(ARCHS:%=--arch %) --key '$(SIGNING_KEY)'

## Remove the virtual environment and everything that was built.
clean:
	rm -rf $(VENV) build dist

$(VENV)/test.stamp: pyproject.toml requirements/pip.txt $(TEST_LOCKS) tools/downloads.py tools/install-packages
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m tools.libraries requirements/pip.txt
	tools/side-by-side 'tools/install-packages $(TEST_PACKAGES)' \
		'$(BIN)/python -m tools.libraries $(TEST_LOCKS)' '$(BIN)/python -m tools.downloads'
	$(BIN)/pip install --quiet --no-deps --no-build-isolation --editable .
	touch $@

# Compile the modules that the tests import. Otherwise, each pytest worker would compile all of them.
# Errors are ignored here, because the test run reports them.
$(VENV)/bytecode.stamp: $(VENV)/test.stamp
	$(AS_ROOT) tools/side-by-side '$(AS_USER) $(BIN)/pytest --collect-only tests/unit' \
		'$(BIN)/pytest --collect-only tests/integration tests/contract tests/e2e' >/dev/null || true
	touch $@

$(BUILD_VENV)/stamp: $(BUILD_LOCKS)
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(BUILD_VENV)
	$(BUILD_PYTHON) -m pip install --quiet --require-hashes --no-deps $(BUILD_LOCKS:%=-r %)
	touch $@

$(HW_VENV)/stamp: requirements/hardware.txt
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(HW_VENV)
	$(HW_VENV)/bin/python -m pip install --quiet --require-hashes --no-deps -r $<
	touch $@

$(DOCS_VENV)/stamp: requirements/docs.txt
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(DOCS_VENV)
	$(DOCS_VENV)/bin/python -m pip install --quiet --require-hashes --no-deps -r $<
	touch $@
