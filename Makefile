# Development commands. Run `make` to list them.
PYTHON ?= python3
# The interpreter of all environments but those of the wheel lane.
VENV_PYTHON ?= $(PYTHON)
VENV := .venv
CONSTRAINTS := constraints.txt
RUN := $(VENV)/bin
STAMP := $(VENV)/.keepstep-installed
DEMO_STAMP := $(VENV)/.keepstep-demo-installed
INSTALL := $(RUN)/python -m pip install -q --disable-pip-version-check --no-compile -c $(CONSTRAINTS)
# The packages' own tests and Transformers' many models are a third of the installed code, and few are ever imported.
COMPILE := $(RUN)/python -W ignore -m compileall -qq -x 'site-packages/(.*/tests|transformers/models)/'
# Argument: the environment. Compiles the C code in the checkout, unless its build is current. Keepstep works without
# it. pytest does the same for its own Python, and in CI fails if it cannot (tests/support/native_code.py).
BUILD_NATIVE = $(1)/bin/python -m keepstep.native.build || true
TEST_FLAGS ?=
DEMO_FLAGS ?=
PEERS_FLAGS ?=
SOAK_KILLS ?= 50
SOAK_PROCESSES ?= 5
SOAK_FAULTS ?= 100
FUZZ_INPUTS ?= 1000000
CUDA_VENV ?= build/venv-cuda
# The interpreter of `make test-gpu`, its parts (by default all) and its flags.
GPU_PYTHON ?= $(PYTHON)
GPU_PARTS ?=
GPU_FLAGS ?=
LEGACY_CUDA_VENV ?= build/venv-cuda-legacy
# tests/cuda/test_torchtitan.py looks for its packages beside its environment.
TITAN := $(dir $(abspath $(CUDA_VENV)))titan/site-packages
# What depends on PyTorch's earlier NCCL backend.
LEGACY_CUDA_TESTS := test_backends.py test_megatron.py test_blocked_launches.py test_direct_collectives.py \
	test_stub_nccl.py::test_blocking_and_errors test_stub_graphs.py::test_captured_collectives \
	test_graphs.py::test_graph_with_collectives_trains_and_exits_as_under_torchrun \
	test_graphs.py::test_captured_two_way_exchange_stays_grouped \
	test_graphs.py::test_first_collective_after_a_barrier_can_be_captured \
	test_collective_programs.py::test_tracers_operators_and_rejected_calls \
	test_collective_programs.py::test_job_with_kills test_collective_programs.py::test_unprotected_job \
	test_nccl_setup.py::test_job_that_takes_a_communicator_trains_unprotected \
	test_stalled_gpus.py::test_group_timeout_starts_a_recovery \
	test_failures.py::test_cuda_error_replaces_the_worker_but_nccl_error_does_not \
	test_failures.py::test_aborted_collectives_never_deliver_invalid_data \
	test_failures.py::test_second_failure_during_communicator_setup \
	test_transparent.py::test_streams_events_and_graphs_on_a_gpu_that_is_never_selected
# The unit tests of code that differs between PyTorch releases.
TORCH_UNIT_TESTS := tests/unit/worker/groups/test_gloo.py::test_gloo_behaves_as_assumed \
	tests/unit/transparent/collectives/test_interface.py \
	tests/unit/model_aware/parallel/test_resets.py tests/unit/model_aware/parallel/test_pipelines.py \
	tests/unit/transparent/loaders/test_workers.py::test_batches_continue_exactly tests/unit/worker/tensors/test_guard.py \
	tests/unit/transparent/snapshot/test_views.py::TestUnknownOwners tests/unit/worker/tensors/test_version_counters.py
# The tests that run again with the Python versions of the extension's functions. The sandbox uses none of those.
WITHOUT_EXTENSION_TESTS := tests/unit/transparent --ignore tests/unit/transparent/sandbox \
	tests/unit/worker/tensors tests/unit/worker/mirror tests/transparent/test_generated.py \
	tests/suites/test_installed.py::test_sample_passes_as_under_torchrun
TORCH_VENV ?= build/venv-torch-$(TORCH)
# The builds of `make test-pythons`.
PYTHONS ?= 3.11 3.12 3.13 3.14 3.15
# The stored checkpoints hold this Python's bytecode, and some lower bounds have wheels for no other.
OLDEST_PYTHON := $(abspath build/python-3.11/bin/python)
NEWEST_PYTHON := $(abspath build/python-3.15/bin/python)
WHEEL_PYTHON ?= $(PYTHON)
RESTORE_TEST := tests/unit/transparent/snapshot/test_restore.py::test_python_state_is_restored_on_every_supported_version
STACKS := build/stacks/site-packages
TORCHREC := build/torchrec/site-packages
# The tests that import TorchRec, which brings an earlier PyTorch.
TORCHREC_TESTS := tests/stacks/test_torchrec.py tests/stacks/test_integrations.py
KUBERNETES ?= build/kubernetes
WITH_KUBERNETES = PATH="$(abspath $(KUBERNETES))/bin:$$PATH"
SLURM_TESTS := tests/schedulers/slurm tests/integration/cluster/test_slurm.py tests/integration/cluster/test_srun.py \
	tests/integration/operations/test_advice.py::test_advice_under_srun
BENCHMARKS := recovery overhead acknowledgement ring transfer migration borrowed control large_job scaling replica_check cuda_path transparent step_cost clocks localise collector sharded dashboard optimizations
# torchft has no build for a later Python than 3.13, and all compared systems must run under the same one.
COMPARISON_VENV := build/venv-comparison

# tests/support/lanes.py says which tests each lane has. These lanes need only $(VENV), so several of them can share
# the imports and baseline runs of one pytest session.
PLAIN_LANES := slow recovery cluster operations compat chaos transparent suites schedulers
# SUITE restricts a lane to any of the suites gate, promises and extended, and PART=K/N to one of N parts.
SELECTION = $(addprefix --suite=,$(SUITE)) $(addprefix --part=,$(PART)) $(TEST_FLAGS)
# The extended suite. Split a share that takes more than 25 minutes on two slow cores.
SHARES := 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30
SHARE_1 := test-recovery test-compat PART=1/2
SHARE_2 := test-recovery test-compat PART=2/2
SHARE_3 := test-cluster test-operations test-chaos
SHARE_4 := test-transparent PART=1/6
SHARE_5 := test-transparent PART=2/6
SHARE_6 := test-transparent PART=3/6
SHARE_7 := test-transparent PART=4/6
SHARE_8 := test-transparent PART=5/6
SHARE_9 := test-transparent PART=6/6
SHARE_10 := test-stacks PART=1/3
SHARE_11 := test-stacks PART=2/3
SHARE_12 := test-stacks PART=3/3
SHARE_13 := test-cuda PART=1/6
SHARE_14 := test-cuda PART=2/6
SHARE_15 := test-cuda PART=3/6
SHARE_16 := test-cuda PART=4/6
SHARE_17 := test-cuda PART=5/6
SHARE_18 := test-cuda PART=6/6
SHARE_19 := test-schedulers
SHARE_20 := python-3.11 test-wheel WHEEL_PYTHON=$(OLDEST_PYTHON)
SHARE_21 := test-python-3.12
SHARE_22 := test-python-3.13 test-python-3.14
SHARE_23 := test-suites
SHARE_24 := test-newer-slurm
SHARE_25 := test-nfs
SHARE_26 := test-slow
SHARE_27 := test-without-extension
SHARE_28 := test-stored test-python-3.11 test-python-3.15
# These rehearse `make test-gpu` on the stub. Its other parts have tests in the CUDA lane.
ON_ONE_STUB_GPU = venv-cuda test-gpu GPU_PYTHON=$(CUDA_VENV)/bin/python KEEPSTEP_TEST_CUDA=stub
SHARE_29 := $(ON_ONE_STUB_GPU) GPU_PARTS=recipes
SHARE_30 := $(ON_ONE_STUB_GPU) GPU_PARTS="faults large"
JUNIT := build/junit
# Arguments: the name of the JUnit file, the lanes, the number of processes.
RUN_LANES = $(WITH_KUBERNETES) CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest tests $(addprefix --lane=,$(2)) \
	  -m "not soak" -n $(3) --durations=15 --junitxml=$(JUNIT)/$(1).xml $(SELECTION)

# Debian and Ubuntu package venv separately. Install it if that is possible without a password.
AS_ROOT = $(if $(filter 0,$(shell id -u)),,sudo -n)
VENV_PACKAGE = { rm -rf $(VENV); $(AS_ROOT) apt-get update -qq && \
	  DEBIAN_FRONTEND=noninteractive $(AS_ROOT) apt-get install -y -qq --no-install-recommends $(notdir $(PYTHON))-venv && \
	  $(PYTHON) -m venv $(VENV); }

# Many containers set this, which would make every test process recompile Keepstep.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: help venv venv-cuda venv-cuda-legacy stacks titan pythons kubernetes demo demo-network test retest check docs format \
	soak soak-gpu soak-world soak-healthy fuzz mutate bench bench-peers record-release clean $(addprefix test-,quick $(PLAIN_LANES) stored stacks other-stacks torchrec wheel cuda cuda-newest \
	cuda-legacy gpu nfs newer-slurm pythons torch without-extension plain gate promises extended newest newest-python all)

help:
	@echo "make venv    create $(VENV) from pinned versions"
	@echo "make demo    train a small GPT, kill a rank, prove that nothing was lost (DEMO_FLAGS='--mode model-aware')"
	@echo "make demo-network  make one uplink lose packets, watch the monitor name it and the rank migrate (root)"
	@echo "make test    quick unit tests and a few real jobs in both modes (about five minutes on two cores)"
	@echo "make test-gate  the rest of the gate: slow unit tests, and its cases in tests/promises.md (root)"
	@echo "make test-promises  the other cases in tests/promises.md (root)"
	@echo "make test-extended  all other tests, or with SHARE=n one of the shares $(SHARES)"
	@echo "make test-all  all four (durations in $(JUNIT)). The same tests by lane:"
	@echo "  make test-slow         slow unit tests, the simulator and the model check"
	@echo "  make test-recovery     model-aware recovery, training features and checkpoints"
	@echo "  make test-cluster      launchers, agents and several nodes"
	@echo "  make test-operations   commands, the dashboard and the fleet monitor"
	@echo "  make test-compat       released scripts and runs; an ordinary user, an old kernel, other locales"
	@echo "  make test-stored       released checkpoints, under the Python and PyTorch that wrote them (needs micromamba)"
	@echo "  make test-chaos        random and combined faults"
	@echo "  make test-transparent  kill unmodified scripts and compare them with torchrun"
	@echo "  make test-stacks       the same with DeepSpeed, FSDP1, torchtitan, Muon and 8-bit optimizers"
	@echo "  make test-suites       the tests of PyTorch, CPython and Accelerate inside jobs"
	@echo "  make test-schedulers   real Slurm and Kubernetes (root)"
	@echo "  make test-nfs          a job on real NFS, under the kernel that .ci/guest-kernel downloads (root)"
	@echo "  make test-wheel        install a wheel outside the checkout and run real jobs with it"
	@echo "  make test-cuda         the CUDA and NCCL path, on a stub (CUDA_VENV=directory)"
	@echo "  make test-pythons      recover jobs under conda-forge's Python $(PYTHONS) (needs micromamba)"
	@echo "make test-gpu  test and measure one or more real GPUs, with this machine's Python and PyTorch (GPU_PARTS='recipes costs')"
	@echo "make kubernetes  install the Kubernetes control plane for test-schedulers (needs micromamba)"
	@echo "make test-newer-slurm  the Slurm tests on Slurm 24.11 (root, Debian)"
	@echo "make test-without-extension  snapshots, stored checkpoints and generated scripts with KEEPSTEP_EXTENSION=off"
	@echo "make test-newest  the promised unmodified scripts with the newest PyTorch and libraries"
	@echo "make test-newest-python  the demo, the quick tests and the promised unmodified scripts under Python 3.15 (needs micromamba)"
	@echo "make test-torch  a short recovery matrix on another PyTorch (TORCH=2.11.0)"
	@echo "make check   ruff, mypy, import rules and the documentation build"
	@echo "make docs    update the generated reference and build the manual in build/site"
	@echo "make soak    $(SOAK_KILLS) kills on one node, then $(SOAK_FAULTS) combined faults on several (root; SOAK_KILLS=n SOAK_FAULTS=n SEED=n)"
	@echo "make soak-gpu  $(SOAK_FAULTS) faults of GPU clusters and 12 in Megatron, on the stub (SOAK_FAULTS=n SEED=n)"
	@echo "make soak-world  102 faults, between which files and machines change (root; JOBS='0 3' CHANGES='tmp data' SEED=n)"
	@echo "make soak-healthy  78 pauses, outages and other disturbances without a fault (root; SOAK_PROCESSES=n SEED=n)"
	@echo "make fuzz    $(FUZZ_INPUTS) corrupt or random messages for the decoder (FUZZ_INPUTS=n)"
	@echo "make mutate  see whether unit tests catch small faults in changed lines (SINCE=commit COUNT=30 SEED=0)"
	@echo "make bench   every benchmark; fails on a regression; figures as JSON under build/"
	@echo "make bench-peers  only the comparison with torchft, NVRx and torchrun (needs micromamba; PEERS_FLAGS=--quick)"
	@echo "make record-release  store what a release does in tests/compat (root; COMMIT=hash VERSION=0.3.0)"

venv: $(STAMP)
	@$(call BUILD_NATIVE,$(VENV))

$(RUN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
	  echo "Keepstep needs Python 3.11 or newer; '$(PYTHON)' is $$($(PYTHON) -V 2>&1). Select another with: make PYTHON=python3.14 $(MAKECMDGOALS)" >&2; exit 1; }
	@$(VENV_PYTHON) -m venv $(VENV) >/dev/null || $(VENV_PACKAGE) || { rm -rf $(VENV); \
	  echo "'$(PYTHON) -m venv' failed; on Debian and Ubuntu: apt-get install $(notdir $(PYTHON))-venv" >&2; exit 1; }

# Tests need modules compiled, or their first imports count against timeouts. Unlike pip, compileall uses all cores
# and includes what `make demo` installed. It fails on the files that some packages ship for other Pythons.
$(STAMP): constraints.txt pyproject.toml | $(RUN)/python
	$(INSTALL) -e '.[dev]'
	@$(COMPILE) -j0 $(VENV)/lib || true
	@touch $(STAMP) $(DEMO_STAMP)

# The demo imports few of the installed modules, and compiles those as it goes.
$(DEMO_STAMP): constraints.txt pyproject.toml | $(RUN)/python
	$(INSTALL) -e '.[demo]'
	@touch $(DEMO_STAMP)

demo: $(DEMO_STAMP)
	@$(call BUILD_NATIVE,$(VENV))
	$(RUN)/keepstep demo --out build/demo $(DEMO_FLAGS)

demo-network: venv
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m tests.integration.network.demo build/demo-network

test: test-quick

test-quick: venv
	$(call RUN_LANES,quick,quick,2)

test-slow: venv
	$(call RUN_LANES,slow,slow,3)

test-recovery: venv
	$(call RUN_LANES,recovery,recovery,3)

test-cluster: venv
	$(call RUN_LANES,cluster,cluster,3)

test-operations: venv
	$(call RUN_LANES,operations,operations,3)

test-compat: venv
	$(call RUN_LANES,compat,compat,3)

test-stored: python-3.11
	PYTHONPATH="$(CURDIR)" CUDA_VISIBLE_DEVICES= $(OLDEST_PYTHON) -m pytest tests/compat/test_checkpoints.py --lane=stored \
	  -n 3 --durations=5 --junitxml=$(JUNIT)/stored.xml $(SELECTION)

test-chaos: venv
	$(call RUN_LANES,chaos,chaos,3)

test-transparent: venv
	$(call RUN_LANES,transparent,transparent,3)

test-suites: venv python-3.11
	$(call RUN_LANES,suites,suites,3)

test-schedulers: venv
	$(call RUN_LANES,schedulers,schedulers,3)

# The promised cases run here too, so SUITE does not apply.
test-newer-slurm: venv
ifeq ($(shell grep -sx ID=debian /etc/os-release),)
	@echo "skipped: Slurm 24.11 can be unpacked only on Debian"
else
	.ci/newer-slurm
	PATH="$(abspath build/newer-slurm)/bin:$$PATH" CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest $(SLURM_TESTS) \
	  -n 3 --durations=15 --junitxml=$(JUNIT)/newer-slurm.xml $(TEST_FLAGS)
endif

# These tests belong to all three suites, so SUITE does not apply.
test-without-extension: venv python-3.11
	KEEPSTEP_EXTENSION=off CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest $(WITHOUT_EXTENSION_TESTS) \
	  -n 3 --durations=15 --junitxml=$(JUNIT)/without-extension.xml $(TEST_FLAGS)
	KEEPSTEP_EXTENSION=off $(MAKE) test-stored SUITE= JUNIT=$(JUNIT)/without-extension

test-nfs: venv
	$(call RUN_LANES,nfs,nfs,2)

test-plain: venv python-3.11
	$(call RUN_LANES,plain,$(PLAIN_LANES),3)

stacks: $(STACKS)/.installed

$(STACKS)/.installed: tests/stacks/requirements.txt | $(STAMP)
	DS_ACCELERATOR=cpu $(INSTALL) --no-deps --upgrade --target $(STACKS) -r $<
	@$(COMPILE) $(STACKS) || true
	@touch $@

INSTALL_FOR_TORCHREC = $(RUN)/uv pip install -q --no-cache --python $(RUN)/python --target $(TORCHREC)

# Only PyTorch gets its dependencies, for its CUDA libraries. TorchRec's dependencies, and the Triton
# that comes with this PyTorch, would hide the tested versions in $(VENV).
$(TORCHREC)/.installed: tests/stacks/requirements-torchrec.txt | $(STAMP)
	rm -rf $(TORCHREC)
	grep -v '^torch==' $(CONSTRAINTS) | $(INSTALL_FOR_TORCHREC) -c - $$(grep '^torch==' $<)
	$(INSTALL_FOR_TORCHREC) --no-deps -r $<
	rm -r $(TORCHREC)/triton*
	@$(COMPILE) -j0 $(TORCHREC) || true
	@touch $@

# Argument: the folders to put before the packages of $(VENV).
WITH_STACKS = export DS_ACCELERATOR=cpu PYTHONPATH="$(1)" PATH="$(abspath $(STACKS))/bin:$$PATH";

# The gate has no case that needs TorchRec, so it saves that installation.
test-stacks: test-other-stacks $(if $(filter-out gate,$(or $(SUITE),all)),test-torchrec)

test-other-stacks: venv stacks
	$(call WITH_STACKS,$(abspath $(STACKS))) $(call RUN_LANES,stacks,stacks,2) $(addprefix --ignore=,$(TORCHREC_TESTS))

test-torchrec: venv stacks $(TORCHREC)/.installed
	$(call WITH_STACKS,$(abspath $(TORCHREC)):$(abspath $(STACKS))) CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest \
	  $(TORCHREC_TESTS) --lane=stacks -n 2 --durations=5 --junitxml=$(JUNIT)/torchrec.xml $(SELECTION)

# The wheel lane runs one test at a time and often waits for downloads, so it overlaps with the lanes that run two.
test-gate: venv
	@status=0; log=$$(mktemp); \
	$(MAKE) -k test-plain test-stored SUITE=gate || status=1; \
	$(MAKE) test-wheel SUITE=gate >$$log 2>&1 & wheel=$$!; \
	$(MAKE) -k test-stacks test-cuda-newest SUITE=gate || status=1; \
	wait $$wheel || status=1; \
	cat $$log; rm $$log; \
	exit $$status

# The gate has only the newest NCCL backend, so its cases run here with the earlier one.
test-promises: venv
	@status=0; \
	$(MAKE) -k test-plain test-stored test-stacks test-cuda-newest SUITE=promises JUNIT=$(JUNIT)/promises || status=1; \
	$(MAKE) test-cuda-legacy SUITE="gate promises" JUNIT=$(JUNIT)/promises || status=1; \
	exit $$status

test-extended:
	$(MAKE) -k $(addprefix test-share-,$(or $(SHARE),$(SHARES)))

test-share-%:
	$(if $(SHARE_$*),,$(error There is no share $*. Choose one of: $(SHARES)))
	$(MAKE) -k $(SHARE_$*) SUITE=extended JUNIT=$(JUNIT)/share-$*

# The unmodified scripts in tests/promises.md, with the newest releases of PyTorch, the training libraries and all else.
test-newest:
	rm -rf build/venv-newest
	$(MAKE) test-transparent SUITE="gate promises" VENV=build/venv-newest CONSTRAINTS=/dev/null JUNIT=$(JUNIT)/newest

# Some libraries of .venv have no build for this Python, so their tests are skipped.
test-newest-python: python-3.15
	$(MAKE) -k demo test test-transparent test-wheel SUITE="gate promises" VENV=build/venv-newest-python \
	  PYTHON=$(NEWEST_PYTHON) VENV_PYTHON=$(NEWEST_PYTHON) JUNIT=$(JUNIT)/newest-python

test-all:
	$(MAKE) -k test test-gate test-promises test-extended

kubernetes:
	micromamba create -y -q -p "$(abspath $(KUBERNETES))" --override-channels -c conda-forge \
	  --file tests/schedulers/kubernetes/requirements-conda.txt

# For debugging only: CI never retries.
retest: venv
	$(WITH_KUBERNETES) $(RUN)/python -m pytest tests -m "not soak" --last-failed --last-failed-no-failures none

# --confcutdir keeps tests/conftest.py, and with it tests/prefork, out of this stage.
test-wheel: venv
	WHEEL_PYTHON=$(WHEEL_PYTHON) CUDA_VISIBLE_DEVICES= $(RUN)/python -m pytest --confcutdir tests/wheel \
	  tests/wheel/check_*.py --durations=5 --junitxml=$(JUNIT)/wheel.xml $(SELECTION)

# Argument: the environment. Builds the stub and compiles PyTorch's modules, which would count against a test's timeout.
PREPARE_STUB = $(call BUILD_NATIVE,$(1)); $(1)/bin/python -m tests.cuda.stub -c "import torch._dynamo, torch.distributed.fsdp"

venv-cuda:
	$(VENV_PYTHON) tests/torch_versions/make_venv.py $(CUDA_VENV) --requirements tests/cuda/requirements.txt
	$(call PREPARE_STUB,$(CUDA_VENV))

titan: venv-cuda
	cmp -s tests/cuda/requirements-titan.txt $(TITAN)/.installed || { rm -rf $(TITAN) && \
	  $(CUDA_VENV)/bin/python -m uv pip install -q --no-cache --no-deps --compile-bytecode --target $(TITAN) \
	    -r tests/cuda/requirements-titan.txt && cp tests/cuda/requirements-titan.txt $(TITAN)/.installed; }

venv-cuda-legacy:
	$(VENV_PYTHON) tests/torch_versions/make_venv.py $(LEGACY_CUDA_VENV) --requirements tests/cuda/requirements-legacy.txt
	$(call PREPARE_STUB,$(LEGACY_CUDA_VENV))

# Arguments: the name of the JUnit file, the environment, the tests.
RUN_CUDA = KEEPSTEP_TEST_CUDA=stub $(2)/bin/python -m pytest $(3) -n 2 --durations=5 --junitxml=$(JUNIT)/$(1).xml $(SELECTION)

test-cuda: test-cuda-newest test-cuda-legacy

# Megatron-Core cannot be imported with the newest PyTorch. Only the extended suite needs torchtitan.
test-cuda-newest: venv-cuda $(if $(filter extended,$(or $(SUITE),extended)),titan)
	$(call RUN_CUDA,cuda,$(CUDA_VENV),tests/cuda --ignore tests/cuda/test_megatron.py --ignore tests/cuda/gpu)
	PYTHONPATH="$(CURDIR)" CUDA_VISIBLE_DEVICES= $(CUDA_VENV)/bin/python -m pytest $(TORCH_UNIT_TESTS) --junitxml=$(JUNIT)/newest-torch.xml

# It takes the machine's own Python and PyTorch, so it depends on no environment.
test-gpu:
	$(GPU_PYTHON) -m tests.cuda.gpu $(GPU_PARTS) $(GPU_FLAGS)

test-cuda-legacy: venv-cuda-legacy
	$(call RUN_CUDA,cuda-legacy,$(LEGACY_CUDA_VENV),$(addprefix tests/cuda/,$(LEGACY_CUDA_TESTS)))

pythons: $(PYTHONS:%=python-%)

python-%:
	$(PYTHON) tests/torch_versions/make_venv.py build/python-$* --conda $*

test-pythons: $(PYTHONS:%=test-python-%)

# Python 3.12 has the oldest supported PyTorch. That of 3.11 still has the build locks that Keepstep removes.
test-python-%: python-%
	KEEPSTEP_TEST_NEEDS="$(filter-out stored-checkpoints,$(KEEPSTEP_TEST_NEEDS))" \
	PYTHONPATH="$(CURDIR)" CUDA_VISIBLE_DEVICES= build/python-$*/bin/python -m pytest --junitxml=$(JUNIT)/python-$*.xml \
	  $(if $(filter 3.12,$*),tests/torch_versions/check_both_modes.py $(TORCH_UNIT_TESTS)) \
	  tests/environments/check_interpreter.py tests/unit/agent/workers/test_process.py \
	  tests/unit/transparent/startup/test_bootstrap.py tests/unit/transparent/process/test_cpython.py tests/unit/transparent/changes \
	  tests/unit/transparent/process/test_clocks.py tests/unit/transparent/snapshot/test_histories.py tests/unit/patching/test_builtin_functions.py \
	  tests/unit/transparent/snapshot/test_thread_effects.py tests/unit/worker/process/test_fast_checks.py \
	  tests/unit/transparent/snapshot/test_random_heaps.py tests/unit/transparent/tensors/test_quiet_steps.py \
	  tests/unit/transparent/snapshot/test_generated.py tests/unit/transparent/snapshot/test_new_language.py \
	  tests/transparent/test_generated.py $(if $(filter 3.11,$*),tests/transparent/test_build_locks.py,tests/compat/test_checkpoints.py) \
	  'tests/suites/test_installed.py::TestGloo::test_passes_as_under_torchrun[replaced]' \
	  $(foreach script,language files interpreter threads,'$(RESTORE_TEST)[$(script).py-$*]') \
	  'tests/unit/transparent/snapshot/test_types.py::test_standard_types_are_restored_on_every_version[$*]'

test-torch:
	$(if $(TORCH),,$(error Name a version: make test-torch TORCH=2.11.0))
	$(VENV_PYTHON) tests/torch_versions/make_venv.py $(TORCH_VENV) $(TORCH)
	PYTHONPATH="$(CURDIR)" CUDA_VISIBLE_DEVICES= $(TORCH_VENV)/bin/python -m pytest \
	  tests/torch_versions/check_both_modes.py tests/torch_versions/check_recovery.py tests/unit/checkpoint \
	  $(TORCH_UNIT_TESTS) tests/unit/model_aware/test_torch_compat.py

check: venv
	$(RUN)/ruff check .
	$(RUN)/ruff format --check .
	$(RUN)/mypy
	$(RUN)/lint-imports --no-cache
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
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m tests.chaos.campaign --profile hangs $(if $(SEED),--seed $(SEED))
	CUDA_VISIBLE_DEVICES= $(RUN)/python -m tests.chaos.campaign --profile stops $(if $(SEED),--seed $(SEED))

GPU_CAMPAIGN = -m tests.cuda.stub -m tests.chaos.campaign --rounds 12 $(if $(SEED),--seed $(SEED))

soak-gpu: venv-cuda venv-cuda-legacy
	status=0; \
	$(CUDA_VENV)/bin/python $(GPU_CAMPAIGN) --profile gpu --faults $(SOAK_FAULTS) || status=1; \
	$(CUDA_VENV)/bin/python $(GPU_CAMPAIGN) --profile hangs-gpu || status=1; \
	$(CUDA_VENV)/bin/python $(GPU_CAMPAIGN) --profile stops-gpu || status=1; \
	$(LEGACY_CUDA_VENV)/bin/python $(GPU_CAMPAIGN) --profile megatron --job 0 || status=1; \
	exit $$status

soak-world: venv
	$(RUN)/python -m tests.chaos.campaign --profile world --rounds 12 --job $(or $(JOBS),0 1 2 3 4 5) \
	  $(if $(CHANGES),--changes $(CHANGES)) $(if $(SEED),--seed $(SEED))

HEALTHY_CAMPAIGN = -m tests.chaos.campaign --rounds 6 --processes $(SOAK_PROCESSES) $(if $(SEED),--seed $(SEED))

soak-healthy: venv venv-cuda
	status=0; \
	CUDA_VISIBLE_DEVICES= $(RUN)/python $(HEALTHY_CAMPAIGN) --profile healthy || status=1; \
	$(CUDA_VENV)/bin/python -m tests.cuda.stub $(HEALTHY_CAMPAIGN) --profile healthy-gpu || status=1; \
	exit $$status

fuzz: venv
	KEEPSTEP_FUZZ=$(FUZZ_INPUTS) $(RUN)/python -m pytest tests/unit/wire/test_fuzz.py -n 3 --timeout 0

mutate: venv
	$(RUN)/python -m tests.mutation $(addprefix --since=,$(SINCE)) $(addprefix --count=,$(COUNT)) $(addprefix --seed=,$(SEED))

bench: venv
	@mkdir -p build
	@failed=; for name in $(BENCHMARKS); do \
	  CUDA_VENV="$(CUDA_VENV)" $(RUN)/python benchmarks/$$name.py --json build/$$name.json || failed="$$failed $$name"; \
	done; \
	$(MAKE) bench-peers || failed="$$failed peers"; \
	if [ -n "$$failed" ]; then echo "failed or regressed:$$failed" >&2; exit 1; fi

bench-peers: python-3.13
	$(MAKE) venv VENV=$(COMPARISON_VENV) VENV_PYTHON=build/python-3.13/bin/python
	$(COMPARISON_VENV)/bin/python benchmarks/peers.py --install
	status=0; \
	$(COMPARISON_VENV)/bin/python benchmarks/peers.py $(PEERS_FLAGS) || status=1; \
	$(COMPARISON_VENV)/bin/python benchmarks/peers.py --long-steps $(PEERS_FLAGS) || status=1; \
	exit $$status

record-release: python-3.11
	PYTHONPATH="$(CURDIR)" $(OLDEST_PYTHON) -m tests.compat.record "$(COMMIT)" "$(VERSION)"

clean:
	rm -rf build .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find keepstep -name '*.so' -delete
