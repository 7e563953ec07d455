# `make demo` predicts a plan. `make test` is the everyday suite. Run `make gate` before each commit,
# and `make test-all` before a release. `make check` is what CI runs; CONTRIBUTING.md has its tiers.
IS_RECENT := import sys; sys.exit(sys.version_info < (3, 11))
ifndef PYTHON
PYTHON := $(shell for name in python$$(cat .python-version) python3 python3.15 python3.13 \
  python3.12 python3.11; do \
  $$name -c '$(IS_RECENT)' 2>/dev/null && echo $$name && exit; done; echo python3)
endif
# The oldest releases of the dependencies have no builds for later versions.
OLDEST_PYTHON ?= python3.11
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt $(PIP_ARGS)
# For those who run pytest itself under PYTHONDONTWRITEBYTECODE.
COMPILE := $(BIN)/python -m compileall -q -j 0 rehearsal/units.py rehearsal/parsing \
  simulator models topologies calibration
# A file stays on one worker, so that its tests share their fixtures and cached predictions.
BY_FILE := --dist loadfile --no-loadscope-reorder
PYTEST := $(BIN)/pytest $(BY_FILE)
# These limits are wall time, so they leave room for a busy machine and for first imports.
QUICK_LIMITS := --fail-slow 20s --fail-slow-setup 20s
ALWAYS_LIMITS := --fail-slow 4min
LIBRARY_TESTS := tests/simulator/interop/exporting/against_libraries.py \
  tests/simulator/interop/exporting/one_rank_against_libraries.py tests/calibration/backend/library_validation/test_library_validation.py \
  tests/calibration/one_rank/test_one_rank_job.py tests/simulator/interop/exporting/against_verl.py \
  tests/simulator/memory/against_torch/test_finetuning_memory.py tests/simulator/interop/exporting/one_rank_on_cpu.py

# `demo` and `test` need few packages. All goals of one call share the largest install,
# so that `make -j` never runs two pips in one environment.
LIGHT_STAMP := $(VENV)/$(if $(filter test check,$(MAKECMDGOALS)),quick,core).stamp
ifneq ($(filter-out demo test check,$(MAKECMDGOALS)),)
LIGHT_STAMP := $(VENV)/dev.stamp
endif

# Without bytecode, each worker and each process that a test starts would compile its imports again.
unexport PYTHONDONTWRITEBYTECODE
# Exported launch scripts read this variable too, and must run in the virtual environment.
unexport PYTHON
# The workers already use all cores, and idle BLAS threads spin.
test gate check test-pinned test-cuda test-gpu test-oldest costs regenerate: export OMP_NUM_THREADS := 1
STARTUP_PATH := $(CURDIR)/tests/startup$(if $(PYTHONPATH),:$(PYTHONPATH))
test-shard test-cuda costs: export PYTHONPATH := $(STARTUP_PATH)

.DELETE_ON_ERROR:
.PHONY: demo test gate lint check test-shard test-pinned test-cuda test-oldest test-all test-export
.PHONY: costs regenerate notebooks browser test-gpu

demo: $(LIGHT_STAMP)
	$(BIN)/simulate plans/llama3-70b-64gpu.toml

# Runs the notebooks and stores their outputs.
notebooks: $(VENV)/dev.stamp
	$(BIN)/python notebooks/regenerate.py notebooks/*.ipynb

# Rewrites the snapshots, reference pages and quoted output, and prints what moved.
regenerate: $(VENV)/dev.stamp
	@$(BIN)/python -m tests.golden

# The cheapest cases that need no extras, up to a budget of CPU time.
test: $(LIGHT_STAMP)
	$(PYTEST) -n 2 --tier quick $(QUICK_LIMITS) $(PYTEST_ARGS)

# The shard of this commit, or `SHARD=3`, and the cheapest touched tests. Next to a test of many
# ranks, wall time says little, so `test_tiers.py` limits these cases by their CPU time.
test-shard: $(VENV)/dev.stamp
	targets=$$($(BIN)/python -m tests.tiers targets) && \
	  $(MAKE) -k $$targets TIER='--tier shard'

# Measures new and touched tests. For those of the mock GPU, use
# `make test-cuda PYTEST_ARGS='--tier changed --store-costs'`.
costs: $(VENV)/dev.stamp browser
	$(PYTEST) -n 2 --tier changed --store-costs $(PYTEST_ARGS)

# The releases in constraints.txt. Many real runs wait, so three workers keep two cores busy.
test-pinned: $(VENV)/dev.stamp browser
	$(PYTEST) -n 3 $(TIER) $(PYTEST_ARGS)

# The newest torch, as PyPI's CUDA build for Linux: every layout on the CPU, then the CUDA path on
# the mock GPU. Most of these tests are in two files, so the workers share them case by case.
NEWEST_PYTEST := $(VENV)/newest/bin/pytest -n 2 --dist worksteal --releases newest
test-cuda: $(VENV)/newest.stamp
# The mock GPU needs a C compiler: the one on PATH, or Debian's for root.
	@command -v cc >/dev/null || [ "$$(id -u)" != 0 ] || ! grep -qsx ID=debian /etc/os-release || \
	{ apt-get update -qq && DEBIAN_FRONTEND=noninteractive \
	  apt-get install -qq --no-install-recommends gcc libc6-dev >/dev/null; }
	status=0; \
	$(NEWEST_PYTEST) -m 'not mock_gpu' $(TIER) $(PYTEST_ARGS) || status=1; \
	$(VENV)/newest/bin/python -m rehearsal.calibration.mock_gpu \
	  $(NEWEST_PYTEST) -m mock_gpu $(TIER) $(PYTEST_ARGS) || status=1; \
	exit $$status

# On a real GPU. The tests that compare times run alone. Each layout starts up to eight processes,
# so the number of layouts at once follows the cores.
GPU_WORKERS ?= $(shell echo $$(( ($$(getconf _NPROCESSORS_ONLN) + 1) / 2 )))
test-gpu: $(VENV)/dev.stamp
	@$(BIN)/python -c 'import sys, torch; sys.exit(not torch.cuda.is_available() and "torch finds no GPU")'
	status=0; \
	$(BIN)/pytest tests/gpu --ignore tests/gpu/test_gpu_layouts.py $(PYTEST_ARGS) || status=1; \
	$(BIN)/pytest -n $(GPU_WORKERS) tests/gpu/test_gpu_layouts.py $(PYTEST_ARGS) || status=1; \
	exit $$status

# The oldest Python and release of each dependency that pyproject.toml allows. These call deprecated
# functions of their own dependencies, and PEFT warns about that transformers.
test-oldest: $(VENV)/oldest.stamp browser
	$(VENV)/oldest/bin/pytest -n 2 $(BY_FILE) --releases oldest -W ignore::DeprecationWarning \
	  -W 'ignore:Support for Transformers:FutureWarning' $(TIER) $(PYTEST_ARGS)

# Every case of every test. On Linux, also the other releases.
test-all: test-pinned
ifeq ($(shell uname -s),Linux)
test-all: test-cuda test-oldest
endif

# Chromium for the JupyterLab test: the one on PATH, Debian's for root, or else Playwright's own.
browser: $(VENV)/dev.stamp
	@command -v chromium || command -v chromium-browser || command -v google-chrome || \
	if [ "$$(id -u)" = 0 ] && grep -qsx ID=debian /etc/os-release; then \
	  apt-get update -qq && DEBIAN_FRONTEND=noninteractive \
	    apt-get install -qq --no-install-recommends chromium fonts-liberation >/dev/null; \
	else \
	  $(BIN)/playwright install --only-shell chromium; \
	fi

# Exports against the libraries' own validators. These need 2 GB, so CI leaves this out.
# MEGATRON_LM=DIRECTORY tests a Megatron-LM checkout instead of the wheel.
# The paths are absolute, because exported jobs run in other folders.
test-export: $(VENV)/libraries.stamp
ifdef MEGATRON_LM
# The checkout's `tests` package would hide ours, so only `megatron` goes on the path.
	mkdir -p $(VENV)/checkout
	ln -sfn "$(abspath $(MEGATRON_LM))/megatron" $(VENV)/checkout/megatron
endif
	PYTHONPATH="$(if $(MEGATRON_LM),$(CURDIR)/$(VENV)/checkout:)$(CURDIR)/$(VENV)/libraries" \
	  $(BIN)/pytest $(LIBRARY_TESTS) -k 'not 0.4' $(PYTEST_ARGS)
	PYTHONPATH="$(CURDIR)/$(VENV)/torchtitan-0.4:$(CURDIR)/$(VENV)/libraries" \
	  $(BIN)/pytest $(LIBRARY_TESTS) -k '0.4' $(PYTEST_ARGS)

# Everything that a small edit is likely to break. The parts run side by side and all finish, and
# then the failures of each are listed. The last has the comparisons with stored files; it collects
# all tests, and so also finds broken imports.
gate: $(VENV)/dev.stamp
	@rm -rf build/gate && mkdir -p build/gate
	@run() { part=$$1; shift; \
	  if "$$@" >build/gate/$$part.log 2>&1; \
	  then echo "$$part passed"; tail -n 1 build/gate/$$part.log; \
	  else echo "$$part FAILED"; touch build/gate/$$part.failed; fi; }; \
	run lint $(MAKE) --no-print-directory lint & \
	run test $(MAKE) --no-print-directory test & \
	run comparisons $(PYTEST) -q -n 2 --tier gate --continue-on-collection-errors $(PYTEST_ARGS) & \
	wait
	@status=0; for part in lint test comparisons; do \
	  test -e build/gate/$$part.failed || continue; status=1; \
	  echo "==== $$part, from build/gate/$$part.log"; \
	  grep -E '^(FAILED|ERROR) ' build/gate/$$part.log || cat build/gate/$$part.log; \
	done; exit $$status

# The nested makes do not see PYTHON, so the environment is created here. The quick tests run before
# the rest is installed, so that one that needs more fails. No failure hides those of a later part.
check: $(LIGHT_STAMP)
	@$(BIN)/python -m tests.tiers describe
	@failed=; for part in test lint browser; do \
	  $(MAKE) --no-print-directory $$part || failed="$$failed $$part"; \
	done; \
	PYTHONPATH="$(STARTUP_PATH)" $(PYTEST) -n 2 --tier gate --tier small $(ALWAYS_LIMITS) \
	  $(PYTEST_ARGS) || failed="$$failed gate-and-small-tests"; \
	$(MAKE) --no-print-directory test-shard || failed="$$failed test-shard"; \
	$(BIN)/python -m tests.tiers describe; \
	test -z "$$failed" || { echo "FAILED:$$failed"; exit 1; }

lint: $(VENV)/dev.stamp
	status=0; \
	$(BIN)/ruff format --check . || status=1; \
	$(BIN)/ruff check . || status=1; \
	$(BIN)/mypy || status=1; \
	exit $$status

# The environment is created again if its Python is too old or has no pip, or if it is ours and no
# install has finished in it: the next try may use another Python.
ifneq ($(shell $(BIN)/python -c 'import pip; $(IS_RECENT)' 2>/dev/null && echo usable),usable)
.PHONY: $(BIN)/python
else ifeq ($(wildcard $(VENV)/*.stamp),$(VENV)/created.stamp)
.PHONY: $(BIN)/python
endif

# An activated environment cannot clear itself, so its base interpreter does that.
BASE_PYTHON = $(shell $(PYTHON) -c '$(IS_RECENT)' 2>/dev/null && \
  $(PYTHON) -c 'import sys; print(sys._base_executable)')
TOO_OLD = Rehearsal needs Python 3.11 or later, which $(PYTHON) is not: name one, as in \
  `make $(or $(MAKECMDGOALS),demo) PYTHON=python3.14`

# The pip that comes with Python 3.11 takes twice as long to resolve the test tools.
$(BIN)/python:
	"$(or $(BASE_PYTHON),$(error $(TOO_OLD)))" -m venv --clear $(VENV)
	@touch $(VENV)/created.stamp
	$(PIP) pip

$(VENV)/core.stamp: $(BIN)/python pyproject.toml constraints.txt
	@echo "installing Rehearsal into $(VENV), without torch"
	$(PIP) -e '.[sweep]'
	touch $@

$(VENV)/quick.stamp: $(BIN)/python pyproject.toml constraints.txt
	@echo "installing Rehearsal and the tools of the quick tests into $(VENV), without torch"
# Compiling every module would double the time. The first run compiles the few that it imports.
	$(PIP) --no-compile -e '.[quick-test]'
	$(COMPILE)
	touch $@ $(VENV)/core.stamp

$(VENV)/dev.stamp: $(BIN)/python pyproject.toml constraints.txt
	@echo "installing Rehearsal, its test tools and torch into $(VENV); on Linux, about 7 GB"
	$(PIP) -e '.[dev]'
	$(COMPILE)
	touch $@ $(VENV)/quick.stamp $(VENV)/core.stamp

# Each other set of releases gets an environment of its own, about 6 GB. The arguments are its
# folder, a command that prints its constraints, what to install, and its Python. The import
# compiles torch once, instead of in every worker.
define install_release
	@echo "installing Rehearsal and other releases into $(1)"
	$(or $(4),$(BIN)/python) -m venv --clear --without-pip $(1)
	$(2) >$(1)/constraints.txt
	$(BIN)/python -m pip --python $(1) install --quiet --disable-pip-version-check --no-compile \
	  -c $(1)/constraints.txt -r tests/installation/requirements.txt $(3)
	$(1)/bin/python -c 'import rehearsal.calibration.backend.training.trainer'
endef

# A comma in the call itself would end its argument.
NEWEST_EXTRAS := capture,mock-gpu
OTHER_PINS := grep -vE '^(torch|transformers|huggingface-hub)==' constraints.txt
$(VENV)/newest.stamp: tests/installation/requirements-newest.txt $(BIN)/python pyproject.toml \
  constraints.txt
	$(call install_release,$(VENV)/newest,$(OTHER_PINS),-r $< -e '.[$(NEWEST_EXTRAS)]')
	touch $@

ALL_EXTRAS := cluster,diffusers,faiss,mock-gpu,notebook,quick-test
$(VENV)/oldest.stamp: tests/installation/minimums.py $(BIN)/python pyproject.toml
	$(call install_release,$(VENV)/oldest,$(BIN)/python $<,peft playwright \
	  -e '.[$(ALL_EXTRAS)]',$(OLDEST_PYTHON))
	touch $@

$(VENV)/libraries.stamp: $(VENV)/dev.stamp tests/simulator/interop/exporting/libraries.txt
	rm -rf $(VENV)/libraries $(VENV)/torchtitan-0.4
	$(PIP) --no-deps --target $(VENV)/torchtitan-0.4 torchtitan==0.4.0
# verl does not declare Python 3.14, nor Megatron-Core 3.11, but the tested parts run on both.
	DS_BUILD_OPS=0 $(PIP) --no-deps --ignore-requires-python --target $(VENV)/libraries \
	  -r tests/simulator/interop/exporting/libraries.txt
# verl installs a `tests` package, which would hide ours.
	rm -rf $(VENV)/libraries/tests
	touch $@
