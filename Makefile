# edgekube: `make up` for a cluster on this machine, `make test` for the tests. Both install what they need.
VENV    := .venv
BIN     := $(VENV)/bin
# The system's own, which python3-venv brings: it is what boards run.
PYTHON  ?= /usr/bin/python3
SUDO    := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# sudo removes these variables. edgekube needs them to find the user's kubeconfig and to print a usable URL.
EDGEKUBE = env KUBECONFIG="$$KUBECONFIG" SSH_CONNECTION="$$SSH_CONNECTION" /usr/local/bin/edgekube
# The tests create namespaces and run containers, so they need root.
AS_ROOT := tools/as-root
# Tests mostly wait: two for each processor keep it busy.
JOBS    ?= $(shell echo $$((2 * $$(nproc))))

# Compiled modules are kept: the tests start Python some thousand times.
unexport PYTHONDONTWRITEBYTECODE

# Every Python library comes from a lock file in requirements/.
PIP_INSTALL := $(BIN)/pip install --quiet --require-hashes --no-deps

RUN_PACKAGES  := podman crun conmon netavark mosquitto iproute2 util-linux busybox-static python3-venv \
                 slirp4netns haproxy nftables curl ca-certificates
TEST_PACKAGES := $(RUN_PACKAGES) mosquitto-clients wireguard-go procps e2fsprogs mount docker-registry etcd-server \
                 git gpg gpg-agent gpgv
# For the booted machines of tests/fleet.
FLEET_PACKAGES := mmdebstrap systemd-container openssh-client dpkg-dev

.PHONY: up down test test-all unit e2e search lint format generate dist image conformance bench clean

# Install edgekube on this machine and start a cluster. FLAGS are passed to `edgekube up`: make up FLAGS=--offline
up:
	@PYTHON=$(PYTHON) tools/install $(RUN_PACKAGES)
	@$(SUDO) $(EDGEKUBE) up --demo $(FLAGS)

# Stop the cluster and keep its data. `sudo edgekube uninstall` removes everything.
down:
	@if command -v edgekube >/dev/null; then $(SUDO) "$$(command -v edgekube)" down; else echo "edgekube is not installed."; fi

# To run one test: tools/as-root .venv/bin/pytest tests/api/test_cron.py -k twice
test: lint unit e2e

# kubectl, helm and podman are started thousands of times, and spend half of each start collecting garbage.
GO_TUNING := GOGC=1000

unit: $(VENV)/test.stamp
	$(AS_ROOT) $(GO_TUNING) $(BIN)/pytest -m "not e2e" --numprocesses $(JOBS) --dist worksteal

e2e: $(VENV)/test.stamp
	$(AS_ROOT) $(GO_TUNING) $(BIN)/pytest -m e2e --numprocesses $(JOBS) --dist loadgroup --no-loadscope-reorder

search: $(VENV)/test.stamp
	$(AS_ROOT) HYPOTHESIS_PROFILE=search $(BIN)/pytest -m "not e2e" -k "hypothesis or fuzz" --timeout 900 --numprocesses auto --dist worksteal

# Attacks on a lab and on its parts, by a stolen board, a pod, a user and a stranger; prints what got through.
attack: $(VENV)/test.stamp
	$(AS_ROOT) $(BIN)/pytest $$($(BIN)/python tests/attack/kinds.py)

# A bad day of a small fleet: power cuts, kills, full disks and wrong clocks; prints which promises were kept.
.PHONY: day attack
day: $(VENV)/test.stamp
	tools/install-packages gcc libc6-dev
	$(AS_ROOT) PYTHONPATH=tests unshare --mount $(BIN)/python -m day $(DAY)

# Boards on bad links: a day away in virtual time, a boot without network, a partition, 50 power cuts; then an idle hour.
.PHONY: edge
edge: $(VENV)/test.stamp
	tools/install-packages gcc libc6-dev $(FLEET_PACKAGES) $(DEB_PACKAGES)
	$(AS_ROOT) $(BIN)/pytest --capture=no tests/edge/in_virtual_time.py tests/edge/on_*.py
	$(AS_ROOT) PYTHONPATH=tests unshare --mount $(BIN)/python -m day --edge --boards 2 $(DAY)
	$(AS_ROOT) $(BIN)/python tests/bench/comeback.py
	$(AS_ROOT) $(BIN)/python tests/bench/idle.py 10 600 metered
	$(AS_ROOT) $(BIN)/python tests/bench/idle.py 10 3600

# The Ansible collection on three booted machines, from bare to bare. PREVIOUS=REV: the commit to upgrade from.
.PHONY: fleet fleet-servers ansible-lint
fleet: tests/fleet/on_ansible.py tests/fleet/on_card.py
fleet-servers: tests/fleet/on_ansible_servers.py
fleet fleet-servers: ansible-lint
	tools/install-packages $(FLEET_PACKAGES) $(DEB_PACKAGES)
	$(AS_ROOT) PREVIOUS=$(PREVIOUS) $(BIN)/pytest --exitfirst --verbose --capture=no $(filter %.py,$^)

ansible-lint: export PATH := $(abspath $(BIN)):$(PATH)
ansible-lint: export ANSIBLE_COLLECTIONS_PATH := $(abspath $(VENV))/collections
ansible-lint: $(VENV)/test.stamp
	$(PIP_INSTALL) -r requirements/fleet.txt
	$(BIN)/ansible-galaxy collection install --offline --force ./ansible
	cd ansible && ansible-lint

# Health and devices of boards as a real kernel shows them, in a virtual machine with a failing drive.
.PHONY: hardware
hardware: $(VENV)/test.stamp
	$(AS_ROOT) VM_MEMORY=1024 $(BIN)/python tests/board/on_kernel.py

# Connections that live on while 1,000 Services come and go.
.PHONY: network
network: $(VENV)/test.stamp
	$(AS_ROOT) OTHER_SERVICES=1000 $(BIN)/pytest tests/e2e/test_network.py -k lives_on

# Two sites with the same addresses behind NAT, a Service over both: by wireguard-go, then by a kernel's WireGuard.
.PHONY: sites
sites: $(VENV)/test.stamp
	$(AS_ROOT) $(BIN)/pytest --capture=no --verbose tests/e2e/test_sites.py tests/e2e/sites_under_faults.py
	$(AS_ROOT) VM_MEMORY=1024 tools/vm '$(BIN)/pytest --noconftest tests/network/on_wireguard.py'

# Ten applications as they are written for k3s; then a NAS (NFS, SMB, iSCSI) in a virtual machine.
.PHONY: homelab
homelab: $(VENV)/test.stamp
	tools/install-packages curl openssl
	$(AS_ROOT) $(BIN)/pytest tests/homelab/applications.py
	$(BIN)/python -m compileall -q edgekube && $(AS_ROOT) $(BIN)/pytest --collect-only --quiet tests/homelab/nas.py
	$(AS_ROOT) VM_MEMORY=2048 VM_PACKAGES="nfs-kernel-server samba open-iscsi tgt" tools/vm '$(BIN)/pytest tests/homelab/nas.py'

# The web page in Chromium, Grafana's queries in Prometheus; leaves pictures in build/screens.
.PHONY: dashboards
dashboards: $(VENV)/test.stamp
	tools/install-packages chromium prometheus
	$(PIP_INSTALL) -r requirements/browser.txt
	$(AS_ROOT) $(BIN)/pytest --capture no tests/dashboards/with_*.py

# Regenerate the pictures in docs/images: the architecture diagram, and a screenshot of the dashboard of a running lab.
.PHONY: pictures
pictures: $(VENV)/test.stamp
	tools/install-packages chromium graphviz
	$(PIP_INSTALL) -r requirements/browser.txt
	dot -Tsvg -o docs/images/architecture.svg docs/images/architecture.dot
	mkdir -p build
	$(AS_ROOT) PYTHONPATH=tests $(BIN)/python -m dashboards.screenshot > build/dashboard.png
	mv build/dashboard.png docs/images/dashboard.png

# An emulated arm64 board boots from a prepared card, joins, runs pods and is power-cut; prints the report of hw_tests/.
.PHONY: boards boards-all
boards: $(VENV)/test.stamp
	tools/install-packages $(FLEET_PACKAGES) $(DEB_PACKAGES) qemu-system-arm kmod mtools dosfstools
	$(AS_ROOT) ALLOW=$(ALLOW) $(BIN)/pytest --exitfirst --verbose --capture=no tests/boards/on_board.py $(BOARD_TESTS)

# Also load, a crashed kernel, and updates that fail.
boards-all:
	$(MAKE) boards ALLOW=all BOARD_TESTS=tests/boards/on_updates.py

# Three servers: the store on three etcd members, a cluster's life, ROUNDS faults (20 s each) with a checked history,
# an upgrade from the commit PREVIOUS, figures.
ROUNDS ?= 10
.PHONY: masters
masters: $(VENV)/test.stamp
	$(AS_ROOT) ETCD_MEMBERS=3 $(BIN)/pytest tests/contract/test_store.py -k etcd
	$(AS_ROOT) ROUNDS=$(ROUNDS) $(BIN)/pytest -s tests/masters/on_*.py tests/masters/through_life.py tests/masters/under_faults.py
	$(AS_ROOT) PREVIOUS=$(PREVIOUS) $(BIN)/pytest -s tests/masters/across_versions.py
	$(AS_ROOT) PYTHONPATH=tests $(BIN)/python -m masters.figures

# Second adapters: Docker under the runtime's contract suite, libcloud against moto's server.
.PHONY: adapters
adapters: $(VENV)/test.stamp $(VENV)/docker/usr
	$(PIP_INSTALL) -r requirements/cloud-test.txt
	$(AS_ROOT) $(BIN)/pytest tests/adapters/on_*.py

# Unpacked only: an installed Docker would start at the next boot and change the machine's firewall.
$(VENV)/docker/usr:
	mkdir -p $(@D) && cd $(@D) && apt-get download docker.io containerd runc $$(apt-cache pkgnames docker-cli | grep -x docker-cli)
	cd $(@D) && for package in *.deb; do dpkg --extract $$package . && rm $$package; done

# Everything there is, for a night: each part runs whatever the others came to.
test-all:
	$(MAKE) --keep-going test search attack masters adapters fleet fleet-servers day edge homelab network sites dashboards boards quick-start services install-guide release release-test hardware clients conformance bench SKIP=none ROUNDS=50

lint: $(VENV)/test.stamp
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/mypy
	$(BIN)/python -m tools.generate --check

format: $(VENV)/test.stamp
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# Types and schemas from Kubernetes' published definitions.
generate: $(VENV)/test.stamp
	$(BIN)/python -m tools.generate

# Update requirements/*.txt after a change to pyproject.toml. UPGRADE=all or UPGRADE="NAME ..." selects newer versions.
.PHONY: lock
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

$(BUILD_VENV)/stamp: $(BUILD_LOCKS)
	tools/install-packages python3-venv ca-certificates
	$(PYTHON) -m venv --clear $(BUILD_VENV)
	$(BUILD_PYTHON) -m pip install --quiet --require-hashes --no-deps $(BUILD_LOCKS:%=-r %)
	touch $@

# Build a wheel and a source archive in dist/.
dist: $(BUILD_VENV)/stamp
	rm -f dist/edgekube-*
	$(BUILD_PYTHON) -m hatchling build --directory dist

# Build Debian packages in dist/. ARCHS=arm64 builds only one.
.PHONY: deb bundle release
deb: $(BUILD_VENV)/stamp
	tools/install-packages $(DEB_PACKAGES)
	rm -f $(ARCHS:%=dist/edgekube_*_%.deb)
	$(BUILD_PYTHON) -m tools.deb $(ARCHS:%=--arch %)

# Build dist/bundle for boards without Internet access. BUNDLE_FLAGS are passed to `edgekube bundle`.
bundle: deb
	$(BUILD_PYTHON) -m edgekube.cli.main bundle $(BUNDLE_FLAGS) \
		$$(printf -- '--package %s ' $(ARCHS:%=dist/edgekube_*_%.deb))

# Build a signed release in dist/release. SIGNING_KEY names a key in your GnuPG keyring. See docs/releasing.md.
release: $(BUILD_VENV)/stamp
	tools/install-packages $(DEB_PACKAGES) gpg gpg-agent
	$(BUILD_PYTHON) -m tools.release $(ARCHS:%=--arch %) --key '$(SIGNING_KEY)'

# Check dist/release with lintian, and install it on booted Debian machines.
.PHONY: release-test
release-test: $(VENV)/test.stamp
	tools/install-packages $(FLEET_PACKAGES) lintian gpg gpg-agent gpgv
	[ -d dist/release ] || $(MAKE) release
	lintian --fail-on error dist/release/*.deb
	$(AS_ROOT) $(BIN)/pytest --verbose tests/fleet/on_release.py

# Packages and units on booted machines; the ARM packages under qemu-user. SKIP=none adds an upgrade of Debian.
SKIP ?= debian_12_to_13
.PHONY: services
services: $(VENV)/test.stamp
	tools/install-packages $(FLEET_PACKAGES) $(DEB_PACKAGES) qemu-user-static
	$(AS_ROOT) $(BIN)/pytest --capture=no -k "not $(SKIP)" tests/fleet/on_services.py tests/fleet/on_arm_packages.py

# Run the README's quick start on booted Debian 12 and 13 machines, as a user whose sudo asks for a password.
.PHONY: quick-start
quick-start: $(VENV)/test.stamp
	tools/install-packages $(FLEET_PACKAGES) debian-archive-keyring
	$(AS_ROOT) $(BIN)/pytest --verbose --capture=no tests/fleet/on_quick_start.py

# Run the commands of docs/install.md, and hw_tests/, on booted machines whose sudo asks for a password.
.PHONY: install-guide
install-guide: $(VENV)/test.stamp
	tools/install-packages $(FLEET_PACKAGES) $(DEB_PACKAGES)
	$(AS_ROOT) $(BIN)/pytest --verbose --capture=no tests/fleet/on_install_guide.py

# The server as a container image; BASE=… takes another Debian.
image: dist
	podman build $(if $(BASE),--build-arg BASE=$(BASE)) --tag localhost/edgekube --file tools/Containerfile .

# Kubernetes' own end-to-end tests against a lab. SUITE=DIR: a release's e2e.test and ginkgo. FOCUS=REGEX, or all.
conformance: $(VENV)/test.stamp
	$(AS_ROOT) $(BIN)/python tests/upstream/suite.py $(if $(SUITE),--suite '$(SUITE)') $(if $(FOCUS),--focus '$(FOCUS)')

# Large clients: Ansible's kubernetes.core, those for JavaScript and for asyncio. `make test` has the others.
CLIENTS := $(VENV)/share/clients
.PHONY: clients
clients: $(VENV)/test.stamp
	command -v npm >/dev/null || tools/install-packages npm
	npm install --silent --no-audit --ignore-scripts --prefix $(CLIENTS) @kubernetes/client-node@1
	$(PIP_INSTALL) --no-compile -r requirements/clients.txt
	$(BIN)/pip download --quiet --no-deps --dest $(CLIENTS) 'ansible==12.*'
	$(AS_ROOT) $(BIN)/pytest tests/clients/with_*.py

bench: $(VENV)/test.stamp
	for program in tests/bench/*.py; do $(AS_ROOT) $(BIN)/python $$program; done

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
	$(PIP_INSTALL) -r requirements/test.txt
	touch $@
