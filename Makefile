# Run `make help` to list the targets. Each target installs what it needs.

VENV    := .venv
BIN     := $(VENV)/bin
# The system's Python is the default, because boards run that version.
PYTHON  ?= /usr/bin/python3
SUDO    := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# sudo removes these variables. edgekube needs them to find the user's kubeconfig and to print a usable URL.
EDGEKUBE = env KUBECONFIG="$$KUBECONFIG" SSH_CONNECTION="$$SSH_CONNECTION" /usr/local/bin/edgekube

# Every Python library comes from a lock file in requirements/.
PIP_INSTALL := $(BIN)/pip install --quiet --require-hashes --no-deps

RUN_PACKAGES  := podman crun conmon netavark mosquitto iproute2 util-linux busybox-static python3-venv \
                 slirp4netns haproxy nftables curl ca-certificates e2fsprogs docker-registry xdelta3 rsync restic rclone
TEST_PACKAGES := $(RUN_PACKAGES) mosquitto-clients wireguard-go procps mount lz4 zstd etcd-server \
                 git gpg gpg-agent gpgv strace

# The tests start Python thousands of times, so compiled modules must be cached.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help up down test coverage system-test bench lint format generate docs lock dist release clean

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

# The tests spend most of their time waiting, so two workers run on each processor.
JOBS ?= $(shell echo $$((2 * $$(nproc))))
ONLY ?= lint unit e2e
# The tests create namespaces and run containers, so they need root. They also start kubectl, helm and podman
# thousands of times. Without GOGC, these programs spend half of each start collecting garbage.
AS_ROOT    := tools/as-root GOGC=1000
PYTEST     := $(BIN)/pytest --ignore tests/system $(TESTS)
UNIT_TESTS := $(PYTEST) --numprocesses $(JOBS) -m "not e2e and not extended" --dist worksteal
E2E_TESTS  := $(PYTEST) --numprocesses $(JOBS) -m "e2e and not extended" --dist loadgroup --no-loadscope-reorder \
              --ignore tests/unit --ignore tests/contract

## Run the linters and the unit, contract and end-to-end tests.
## ONLY=unit runs the unit and contract tests. ONLY=e2e runs the end-to-end tests.
## TESTS="PATH ..." selects files or folders.
test: $(VENV)/test.stamp
	$(if $(filter-out lint unit e2e,$(ONLY)),$(error ONLY must be lint, unit or e2e))
ifeq ($(filter unit e2e,$(ONLY)),)
	@$(MAKE) --no-print-directory lint
else
	@$(MAKE) --no-print-directory --jobs 2 $(filter lint,$(ONLY)) $(VENV)/bytecode.stamp
# The end-to-end tests often wait for a cluster, and the unit tests use the processors during that time.
	$(AS_ROOT) tools/side-by-side '$(if $(filter unit,$(ONLY)),$(UNIT_TESTS))' '$(if $(filter e2e,$(ONLY)),$(E2E_TESTS))'
endif

## Measure the coverage of the unit and contract tests, and write a report to build/coverage/html.
coverage: $(VENV)/test.stamp
	mkdir -p build/coverage
	$(AS_ROOT) $(UNIT_TESTS) -p pytest_cov --cov --cov-report term --cov-report html

## Run the long suite SUITE, or all of them with SUITE=all. Without SUITE, list the suites.
system-test: $(VENV)/test.stamp
	@DEB_PACKAGES='$(DEB_PACKAGES)' tools/system-test $(SUITE)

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
## FORMAT=bundle also builds dist/bundle for boards without Internet access. FLAGS are passed to `edgekube bundle`.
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
	$(BUILD_PYTHON) -m edgekube.cli.main bundle $(FLAGS) \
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

$(VENV)/run.stamp: pyproject.toml requirements/build.txt requirements/runtime.txt tools/install-packages
	tools/install-packages $(RUN_PACKAGES)
	$(PYTHON) -m venv $(VENV)
	$(PIP_INSTALL) -r requirements/build.txt -r requirements/runtime.txt
	$(BIN)/pip install --quiet --no-deps --no-build-isolation --editable .
	touch $@

$(VENV)/test.stamp: requirements/test.txt tools/install-packages $(VENV)/run.stamp
	tools/install-packages $(TEST_PACKAGES)
	$(PIP_INSTALL) --no-compile -r requirements/test.txt
	touch $@

# Compile the modules that the tests import. Otherwise, each pytest worker would compile all of them.
# Errors are ignored here, because the test run reports them.
$(VENV)/bytecode.stamp: $(VENV)/test.stamp
	$(AS_ROOT) $(PYTEST) --collect-only >/dev/null || true
	touch $@

$(BUILD_VENV)/stamp: $(BUILD_LOCKS)
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(BUILD_VENV)
	$(BUILD_PYTHON) -m pip install --quiet --require-hashes --no-deps $(BUILD_LOCKS:%=-r %)
	touch $@

$(DOCS_VENV)/stamp: requirements/docs.txt
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(DOCS_VENV)
	$(DOCS_VENV)/bin/python -m pip install --quiet --require-hashes --no-deps -r $<
	touch $@
