# Development commands. Run `make` to list them.
PYTHON ?= python3
VENV := .venv
RUN := $(VENV)/bin
STAMP := $(VENV)/.keepstep-installed
TEST_FLAGS ?=
SOAK_KILLS ?= 50
SOAK_FAULTS ?= 100
FUZZ_INPUTS ?= 1000000
CUDA_VENV ?= build/venv-cuda
CUDA_TORCH := 2.14.1
CUDA_HEADERS := nvidia-cuda-crt==13.0.88 nvidia-cuda-cccl==13.0.85
TORCH_VENV ?= build/venv-torch-$(TORCH)
KUBERNETES ?= build/kubernetes
KUBERNETES_PACKAGES := kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16
WITH_KUBERNETES = PATH="$(abspath $(KUBERNETES))/bin:$$PATH"
BENCHMARKS := recovery overhead acknowledgement ring transfer migration borrowed control scaling peers replica_check cuda_path transparent clocks localise collector sharded dashboard

# Debian and Ubuntu package venv separately. Install it if that is possible without a password.
AS_ROOT = $(if $(filter 0,$(shell id -u)),,sudo -n)
VENV_PACKAGE = { rm -rf $(VENV); $(AS_ROOT) apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive $(AS_ROOT) apt-get install -y -qq --no-install-recommends $(notdir $(PYTHON))-venv && \
	  $(PYTHON) -m venv $(VENV); }

# Many containers set this, which would make every test process recompile Keepstep.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help venv venv-cuda kubernetes demo demo-network test test-schedulers test-transparent retest test-wheel test-cuda test-torch check docs format soak fuzz bench clean

help:
	@echo "make venv    create $(VENV) from pinned versions"
	@echo "make demo    train a small GPT, kill a rank, prove that nothing was lost"
	@echo "make demo-network  make one uplink lose packets, watch the monitor name it and the rank migrate (root)"
	@echo "make test    run the test suite"
	@echo "make test-schedulers  only the tests on real Slurm and Kubernetes (root)"
	@echo "make kubernetes  install the Kubernetes control plane for these tests (needs micromamba)"
	@echo "make test-transparent  kill unmodified scripts and compare them with torchrun"
	@echo "make test-wheel  install a wheel outside the checkout and run real jobs with it"
	@echo "make test-cuda   the CUDA and NCCL path, on GPUs or on a stub (CUDA_VENV=directory)"
	@echo "make test-torch  a short recovery matrix on another PyTorch (TORCH=2.11.0)"
	@echo "make check   ruff, mypy, import rules and the documentation build"
	@echo "make docs    update the generated reference and build the manual in build/site"
	@echo "make soak    $(SOAK_KILLS) kills on one node, then $(SOAK_FAULTS) combined faults on several (root; SOAK_KILLS=n SOAK_FAULTS=n SEED=n)"
	@echo "make fuzz    $(FUZZ_INPUTS) corrupt or random messages for the decoder (FUZZ_INPUTS=n)"
	@echo "make bench   every benchmark; figures as JSON under build/"

venv: $(STAMP)

$(STAMP): constraints.txt pyproject.toml
	@if [ ! -x $(RUN)/python ]; then \
	  $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
	    echo "Keepstep needs Python 3.11 or newer; '$(PYTHON)' is $$($(PYTHON) -V 2>&1). Select another with: make PYTHON=python3.12 $(MAKECMDGOALS)" >&2; exit 1; }; \
	  $(PYTHON) -m venv $(VENV) >/dev/null || $(VENV_PACKAGE) || { rm -rf $(VENV); \
	    echo "'$(PYTHON) -m venv' failed; on Debian and Ubuntu: apt-get install $(notdir $(PYTHON))-venv" >&2; exit 1; }; \
	fi
	$(RUN)/python -m pip install -q --disable-pip-version-check -c constraints.txt -e '.[dev]'
	@touch $(STAMP)

demo: venv
	$(RUN)/keepstep demo --out build/demo

demo-network: venv
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m tests.integration.network.demo build/demo-network

test: venv
	$(WITH_KUBERNETES) CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest tests --ignore tests/transparent $(TEST_FLAGS) -m "not soak" -n 3 --durations=15

# Part of `make test`. CI runs it separately.
test-schedulers: venv
	$(WITH_KUBERNETES) CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest tests/schedulers -n 2 --durations=15

kubernetes:
	micromamba create -y -q -p "$(abspath $(KUBERNETES))" --override-channels -c conda-forge $(KUBERNETES_PACKAGES)

test-transparent: venv
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest tests/transparent -n 2 --durations=15

# For debugging only: CI never retries.
retest: venv
	$(WITH_KUBERNETES) $(RUN)/python -m pytest tests -m "not soak" --last-failed --last-failed-no-failures none

# --confcutdir keeps tests/conftest.py, and with it tests/prefork, out of this stage.
test-wheel: venv
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest --confcutdir tests/wheel tests/wheel/check_installation.py --durations=5

venv-cuda:
	$(PYTHON) tests/torch_versions/make_venv.py $(CUDA_VENV) $(CUDA_TORCH) $(CUDA_HEADERS)

test-cuda: venv-cuda
	$(CUDA_VENV)/bin/python -m pytest tests/cuda --durations=5

test-torch:
	$(if $(TORCH),,$(error Name a version: make test-torch TORCH=2.11.0))
	$(PYTHON) tests/torch_versions/make_venv.py $(TORCH_VENV) $(TORCH)
	PYTHONPATH="$(CURDIR)" CUDA_VISIBLE_DEVICES= $(TORCH_VENV)/bin/python -m pytest \
	  tests/torch_versions/check_recovery.py tests/unit/checkpoint \
	  tests/unit/trainer/parallel/test_resets.py tests/unit/trainer/test_torch_compat.py

check: venv
	$(RUN)/ruff check .
	$(RUN)/ruff format --check .
	$(RUN)/mypy --strict --follow-imports=silent keepstep/core keepstep/wire
	$(RUN)/mypy
	$(RUN)/lint-imports --no-cache
	$(RUN)/python -m pytest -q tests/test_architecture.py
	$(RUN)/python docs/generate.py --check
	$(RUN)/mkdocs build --strict

docs: venv
	$(RUN)/python docs/generate.py
	$(RUN)/mkdocs build --strict

format: venv
	$(RUN)/ruff check --fix .
	$(RUN)/ruff format .

soak: venv
	$(if $(SEED),KEEPSTEP_SOAK_SEED=$(SEED)) KEEPSTEP_SOAK_KILLS=$(SOAK_KILLS) $(RUN)/python -m pytest tests -m soak --timeout 3600
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m tests.chaos.campaign --faults $(SOAK_FAULTS) $(if $(SEED),--seed $(SEED))

fuzz: venv
	KEEPSTEP_FUZZ=$(FUZZ_INPUTS) $(RUN)/python -m pytest tests/unit/wire/test_fuzz.py -n 3 --timeout 0

bench: venv
	@mkdir -p build
	@failed=; for name in $(BENCHMARKS); do \
	  CUDA_VENV="$(CUDA_VENV)" $(RUN)/python benchmarks/$$name.py --json build/$$name.json || failed="$$failed $$name"; \
	done; \
	if [ -n "$$failed" ]; then echo "failed or over budget:$$failed" >&2; exit 1; fi

clean:
	rm -rf build .pytest_cache .mypy_cache .ruff_cache .hypothesis
