# gradsum: the whole work flow. Needs Python 3.14+ (PYTHON=... chooses one) and a package index.

PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
PAPER  := .venv-paper
INSTALL := -m pip install -qq --disable-pip-version-check -c constraints.txt
PIP    := $(BIN)/python $(INSTALL)
DEMO   := -m gradsum.examples.digits --compare
KERNELS := setup.py $(wildcard proto/kernels/*.[ch])
NATIVE  = $(firstword $(wildcard proto/kernels/_native.abi3*.so))

OLDEST  = $(subst >=,==,$(call requirements,dependencies))
FRONTS := tests/worker tests/promises tests/e2e/test_scenarios.py tests/deploy/test_script_store.py

# TORCH=VERSION chooses a CUDA build of torch, which gets an environment of 6 GB.
TORCH  :=
NEWEST := 2.16.0
CUDA   := $(if $(TORCH),.venv-cuda-$(TORCH),$(VENV))
NEWEST_ONLY := $(patsubst %,tests/cuda/test_%.py,accelerate_config benchmarks comparison eight_gpus examples frameworks pretrained spot)

# The option for so many pytest workers per core, in .venv or a given environment. Most tests wait for a part of their time.
# CI lowers PER_CORE for a target that runs beside another.
workers = -n $(or $(PYTEST_WORKERS),$(shell $(or $(2),$(VENV))/bin/python -m tests.support.pytest_workers $(or $(PER_CORE),$(1))))
BY_FILE := -q --dist loadfile --no-loadscope-reorder
PYTEST := $(BIN)/python -m pytest --costs 10

# Hundreds of short processes: with bytecode none of them compiles its modules again.
export PYTHONDONTWRITEBYTECODE :=

# On a busy machine, a page of the manual can take longer than pyproject.toml allows a test.
test test-jobs: export PYTEST_TIMEOUT ?= 1800

.PHONY: help install demo quick test test-jobs ci test-device device-library test-cuda test-cuda-long fake-cuda test-long test-finetune test-torch test-latest test-python test-deploy test-platforms test-asan coverage chaos oracle gpu bench bench-short bench-cuda paper lint bytecode wheel clean
.DEFAULT_GOAL := help

help:
	@echo "make demo       to see gradsum work: trains a model with 2 workers, and counts its bytes on a link"
	@echo "make quick      while you edit: lint, the cores and two jobs; ARGS= takes other paths, or -k"
	@echo "make test       before a commit: lint, the unit tests, a real job and the built wheel"
	@echo "make test-jobs  after a change to launchers, daemons or front ends: the simulators, and all jobs of real processes on CPUs; ARGS= selects tests"
	@echo "make ci         before a merge: all that CI runs, also on emulated GPUs; needs a C++ compiler"
	@echo "make test-long  before a release: the stress tests and full matrices, which take hours; ARGS= selects tests"
	@echo
	@echo "The other parts of CI:"
	@echo "make test-device  missing waits, on a simulated GPU and NPU; needs a C++ compiler"
	@echo "make test-cuda  jobs on emulated GPUs, against torchrun; needs a C++ compiler and torch's CUDA build; TORCH= chooses a version, ARGS= tests"
	@echo
	@echo "Longer tests, for a release:"
	@echo "make test-cuda-long  also failures, frameworks and distilgpt2 on torch $(NEWEST), and plain torch on 2.15.0: 14 GB of disk"
	@echo "make test-platforms  emulated processors and conda-forge's Pythons: installs them, needs root and micromamba"
	@echo "make test-finetune  pretrained distilgpt2, Granite MoE and SmolLM2: downloads 3.3 GB"
	@echo "make test-torch the front ends with the oldest supported libraries and with torch $(NEWEST), and DeepSpeed: 12 GB of disk"
	@echo "make test-latest  the front ends and emulated GPUs with the newest release of torch, whichever that is: 6 GB of disk"
	@echo "make test-python  installation and real jobs on the newest Python that has torch; needs micromamba and 6 GB of disk; VERSION= chooses another, ARGS= tests"
	@echo "make test-deploy  with real Slurm, Ray, Prometheus and Chromium: installs them, needs root"
	@echo "make test-asan  the C extension under AddressSanitizer and ThreadSanitizer; needs gcc"
	@echo "make coverage   branch coverage of the tests and their subprocesses, into build/coverage; ARGS= selects tests"
	@echo "make chaos      real jobs under 1,000 faults of all kinds: half an hour"
	@echo "make oracle     PyTorch's own tests of torch.distributed, on gloo and on gradsum; TORCH= chooses a version"
	@echo "make gpu        on a real GPU, against NCCL: ARGS=right, fast or rates, of at most 8 minutes each; needs root, and a PYTHON= with gradsum[test] and CUDA"
	@echo
	@echo "Benchmarks and tools:"
	@echo "make bench      all measurements, into build/run.json; ARGS= selects rows; shaped links need root"
	@echo "make bench-short  the speed of the data plane against its targets; ARGS= selects rows"
	@echo "make bench-cuda  steps on emulated GPUs against a model of NCCL, also at the rates of real machines, into build/cuda.json; needs root, a C++ compiler and 6 GB of disk"
	@echo "make paper      all other targets and figures, into build/paper.json and build/paper: about four hours; ARGS=manual selects those of the manual; needs root, installs into $(PAPER)"
	@echo "make install    only install, into $(VENV)"
	@echo "make lint       ruff, mypy, import-linter, and actionlint if it is installed"
	@echo "make wheel      build the wheel, install it beside nothing else of ours, and use it"
	@echo "make clean      remove everything that make made"
	@echo
	@echo "TEST_FORKS=0 starts every process of a test as a new interpreter, instead of forking it"
	@echo "PYTEST_WORKERS=n sets the number of pytest's workers, which otherwise follows the cores"

install: $(VENV)/.installed

demo: $(VENV)/.installed
	$(BIN)/gradsum launch --standalone --nproc-per-node 2 --servers 2 -- python $(DEMO)
	$(BIN)/python -m gradsum.examples.link_bytes

quick: lint
	$(BIN)/python -m pytest -p tests.support.quick $(call workers,1.5) $(BY_FILE) $(ARGS)

# tests/support/stages.py says which tests each target has.
test: $(VENV)/.installed-test
	@$(MAKE) --no-print-directory -j 3 timed-lint timed-bytecode timed-wheel STAGES=test
	$(PYTEST) $(call workers,1.5) $(BY_FILE) --stages test

timed-%:
	@start=$$(date +%s); $(MAKE) --no-print-directory $* && echo "$* took $$(($$(date +%s) - start)) s"

# CROWDED runs first: its two dozen processes fill the cores, and would miss their leases beside other jobs.
CROWDED := tests/chaos/test_chaos.py
test-jobs: $(VENV)/.installed-frameworks
	$(if $(ARGS),,$(BIN)/python -m pytest -q --stages $@ $(CROWDED))
	$(PYTEST) $(call workers,1.5) $(BY_FILE) --stages $@ $(or $(ARGS),--ignore=$(CROWDED))

ci:
	.ci/run

# Tests that share ranks or a job have an xdist_group, so that these start once.
test-device: device-library
	$(PYTEST) -q $(call workers,1) --dist loadgroup --stages $@
	PYTHONPATH=$(CURDIR)/tests/device/site:$(CURDIR) $(PYTEST) -q $(call workers,1) --dist loadfile tests/gpu tests/device/units

device-library: $(VENV)/.installed-test
	$(BIN)/python -m tests.device.build

test-cuda: fake-cuda
	. $(CUDA)/fake-cuda/activate && $(CUDA)/bin/python -m pytest --costs 10 $(call workers,1,$(CUDA)) $(BY_FILE) -rfEs -o testpaths=tests/cuda $(CUDA_TESTS) $(ARGS)

test-cuda-long: test-cuda-long-$(NEWEST) test-cuda-long-2.15.0

test-cuda-long-$(NEWEST): .venv-cuda-$(NEWEST)/.installed-frameworks
	$(MAKE) test-cuda TORCH=$(NEWEST) CUDA_TESTS="-m ''"

test-cuda-long-%:
	$(MAKE) test-cuda TORCH=$* CUDA_TESTS="-m '' $(addprefix --ignore=,$(NEWEST_ONLY))"

fake-cuda: $(CUDA)/.installed-test
	$(CUDA)/bin/python -m tests.cuda.fake.build

test-long: $(VENV)/.installed-frameworks
	$(BIN)/python -m pytest -q -m "long and not download" $(ARGS)

test-finetune: $(VENV)/.installed-frameworks
	$(BIN)/python -m pytest -q -m download tests/e2e/test_autocast.py tests/e2e/test_finetune.py tests/nodes/test_trainer_kills.py tests/frameworks/test_sharded_smollm.py

test-torch: .venv-torch-oldest test-torch-$(NEWEST) .venv-torch-libraries .venv-torch-deepspeed

define test_front_ends
$(1)/bin/gradsum launch --standalone --nproc-per-node 2 --servers 2 -- python $(DEMO)
$(1)/bin/python -m pytest -q $(FRONTS) $(ARGS)
endef

test-torch-%: .venv-cuda-%/.installed-test
	$(call test_front_ends,$(<D))

# The only target that does not pin torch. It asks the package index for the newest release.
LATEST = $(shell $(BIN)/python -m pip index versions --disable-pip-version-check torch | sed -nE '1s/^torch .([0-9.]+).*/\1/p')
test-latest: | $(BIN)/python
	version=$(LATEST); test -n "$$version" || { echo "pip found no release of torch"; exit 1; }; \
	  $(MAKE) -k test-torch-$$version test-cuda-long-$$version

# What differs between Pythons: threads, start methods, argparse, bytecode, frames and pickles.
BY_PYTHON := tests/platforms/test_jobs.py tests/platforms/test_subclasses.py tests/nodes/test_loader_signals.py \
  tests/test_cli.py tests/deploy/test_completion.py tests/deploy/test_leftovers.py tests/deploy/test_preload.py tests/samples \
  $(addprefix tests/worker/,compat freezing network session)
test-python:
	tests/platforms/install_newest.sh .venv-python $(VERSION)
	.venv-python/bin/python -m pytest -q $(or $(ARGS),$(BY_PYTHON))
	$(if $(ARGS),,.venv-python/bin/python -m pytest -q -m long tests/nodes/test_loader_signals.py)

test-deploy: $(VENV)/.installed-test
	tests/deploy_real/install.sh $(BIN)/python
	$(BIN)/python -m pytest -q -rfEs -m deploy tests/deploy_real

test-platforms: $(VENV)/.installed-test
	tests/platforms/install.sh
	$(BIN)/python -m pytest -q -m "" tests/platforms

test-asan: $(VENV)/.installed-test
	$(BIN)/python tests/kernels/sanitize.py

# Tracing slows processes down, so the report is written also if a test misses a deadline.
coverage: $(VENV)/.installed-frameworks
	@$(PIP) 'coverage>=7.10.3'
	rm -rf build/coverage
	$(BIN)/coverage run -m pytest $(call workers,1.5) $(BY_FILE) --ignore=tests/device $(ARGS); code=$$?; \
	  $(BIN)/coverage combine -q && $(BIN)/coverage html -q -d build/coverage/html && $(BIN)/coverage report && exit $$code

chaos: $(VENV)/.installed-test
	$(BIN)/python -m tests.chaos.run $(ARGS)

oracle: $(CUDA)/.installed-test
	$(CUDA)/bin/python -m tests.oracle.run $(ARGS)

gpu:
	$(PYTHON) -m benchmarks.gpu $(ARGS)

bench: $(VENV)/.installed-test
	$(BIN)/python -m benchmarks run $(ARGS)

bench-short: $(VENV)/.installed-test
	$(BIN)/python -m benchmarks short $(ARGS)

bench-cuda: .venv-cuda-$(or $(TORCH),$(NEWEST))/.installed-frameworks
	$(<D)/bin/python -m tests.cuda.fake.build
	. $(<D)/fake-cuda/activate && $(<D)/bin/python -m benchmarks cuda $(ARGS)

paper: $(PAPER)/.installed
	$(PAPER)/bin/python -m benchmarks paper $(ARGS)

lint: $(VENV)/.installed-test
	$(BIN)/ruff check --quiet .
	$(BIN)/ruff format --quiet --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache > $(VENV)/imports.log || { cat $(VENV)/imports.log; exit 1; }
	@if command -v actionlint > /dev/null; then echo actionlint; actionlint .github/workflows/*.yml; fi

# Compiles torch and the tests once. Otherwise each of pytest's workers would, at the same time.
bytecode: $(VENV)/.installed-test
	@$(BIN)/python -m pytest -q --collect-only --stages $(or $(STAGES),test-jobs) > $(VENV)/collect.log || { tail -n 100 $(VENV)/collect.log; exit 1; }

wheel: $(VENV)/.installed-test
	$(BIN)/python .ci/try_wheel.py

clean:
	rm -rf $(VENV) $(PAPER) .venv-torch-* .venv-cuda-* .venv-deploy .venv-platforms .venv-python build dist gradsum.egg-info src/gradsum.egg-info proto/kernels/*.so
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# A list of pyproject.toml without gradsum itself, whose installation would compile the C extension again.
requirements = $(shell $(PYTHON) -c 'import shlex, tomllib; project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
  print(shlex.join(each for each in (project | project["optional-dependencies"])["$(1)"] if "gradsum" not in each))')

# A stamp is as old as the files it depends on: change one of them and the next make installs anew.
.PRECIOUS: %/bin/python .venv-cuda-%/.installed-torch .venv-cuda-%/.installed-test
%/bin/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
	  { echo "gradsum needs Python 3.14 or newer: make PYTHON=/path/to/python3.15 ..."; exit 1; }
	@$(PYTHON) -m venv $* || \
	  { rm -rf $*; echo "no venv module: install python3-venv, or set PYTHON"; exit 1; }
	@$@ $(INSTALL) --no-compile pip || { rm -rf $*; exit 1; }

$(VENV)/.installed: pyproject.toml constraints.txt $(KERNELS) | $(BIN)/python
	@echo "installing into $(VENV) (torch is large)"
	@$(PIP) -e .
	@touch $@

# Two thirds of the installed modules are never imported, so bytecode is written at first use.
$(VENV)/.installed-test: pyproject.toml constraints.txt $(KERNELS) | $(BIN)/python
	@echo "installing into $(VENV) (torch is large)"
	@$(PIP) --no-compile -e '.[test]'
	@touch $(VENV)/.installed $@

$(VENV)/.installed-frameworks: $(VENV)/.installed-test
	@$(PIP) --no-compile $(call requirements,test-frameworks)
	@touch $@

# The peers have an environment of their own, so that they do not change that of the tests.
# torchft and FBGEMM lack wheels for some Pythons, and the benchmarks name each peer that they omit.
# TorchRec asks for the CUDA build of FBGEMM, so its needs are listed here. FBGEMM must match the version of torch.
PAPER_PIP := $(PAPER)/bin/python $(INSTALL) --only-binary torchft,fbgemm-gpu-cpu
$(PAPER)/.installed: pyproject.toml constraints.txt benchmarks/peers.txt $(KERNELS) | $(PAPER)/bin/python
	@echo "installing into $(PAPER) (torch is large)"
	@$(PAPER_PIP) -e '.[test-frameworks,plot]' -r benchmarks/peers.txt
	@$(PAPER_PIP) 'torchft>=0.2' || echo "torchft cannot be installed, so the benchmarks omit it"
	@$(PAPER_PIP) 'fbgemm-gpu-cpu>=1.9' pyre-extensions tensordict torchmetrics==1.0.3 && \
	  $(PAPER)/bin/python -c 'import fbgemm_gpu' && $(PAPER_PIP) --no-deps torchrec==1.9.2 || \
	  echo "TorchRec or its FBGEMM cannot be installed, so the benchmarks omit TorchRec"
	@touch $@

# Unlike ==, === does not match a build such as 2.16.0+cpu.
CUDA_PIP = $(@D)/bin/python -m pip install -qq --disable-pip-version-check --no-compile -c $(@D)/constraints.txt
.venv-cuda-%/.installed-torch: pyproject.toml constraints.txt | .venv-cuda-%/bin/python
	@echo "installing into $(@D) (torch's CUDA build is very large)"
	@sed 's/^torch==.*/torch===$*/' constraints.txt > $(@D)/constraints.txt
	@$(CUDA_PIP) $(call requirements,dependencies) pytest pytest-timeout pytest-xdist hypothesis expecttest prometheus-client
	@touch $@

# All environments share the extension in the tree. Without a compiler, an installation leaves it alone.
.venv-cuda-%/.installed-test: .venv-cuda-%/.installed-torch $(KERNELS)
	@if [ -f "$(NATIVE)" ] && [ -z "$$(find $(KERNELS) -newer $(NATIVE))" ]; then export CC=false; fi; \
	  $(CUDA_PIP) --no-deps -e .
	@touch $@

.venv-cuda-%/.installed-frameworks: .venv-cuda-%/.installed-test tests/cuda/frameworks.txt
	@DS_BUILD_OPS=0 $(CUDA_PIP) -r tests/cuda/frameworks.txt
	@touch $@

# The minimums of pyproject.toml, so without constraints.txt.
.PHONY: .venv-torch-oldest
.venv-torch-oldest:
	$(PYTHON) -m venv $@
	$@/bin/python -m pip install -qq --disable-pip-version-check --upgrade $(OLDEST) \
	  -e '.[examples]' pytest pytest-timeout hypothesis expecttest prometheus-client
	$(call test_front_ends,$@)

# The minimums of docs/compatibility.md, in front of the usual environment, whose plugins need newer ones.
# Left out: what transformers 5.0.0 and peft 0.18.0 cannot do with unsharded experts either.
OLD_PIP   = $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile --target
OLD_TESTS = PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 $(BIN)/python -m pytest -q -p pytest_timeout
.PHONY: .venv-torch-libraries
.venv-torch-libraries: $(VENV)/.installed-frameworks
	rm -rf $@
	$(OLD_PIP) $@/4 transformers==4.50.0
	PYTHONPATH=$(CURDIR)/$@/4 $(OLD_TESTS) -m long -k "(gpt2 or llama or bert) and not (Trainer or test_feature_cache and hugging_face)" \
	  $(patsubst %,tests/worker/%.py,freezing/test_auto_freeze freezing/test_feature_cache model_parallel/test_moe_layer model_parallel/test_pipeline)
	$(OLD_PIP) $@/5 transformers==5.0.0
	$(OLD_PIP) $@/5 --no-deps peft==0.18.0
	PYTHONPATH=$(CURDIR)/$@/5 $(OLD_TESTS) -m "not long" -k "not (block or several_adapters or transformers)" \
	  tests/worker/checkpoint/test_load_pretrained.py tests/worker/model_parallel/test_moe_huggingface.py tests/frameworks/test_moe_adapters.py
	$(OLD_PIP) $@/trainer transformers==5.6.0
	PYTHONPATH=$(CURDIR)/$@/trainer $(OLD_TESTS) -k "not Rebalance" tests/frameworks/test_elastic_trainer.py

# The newest DeepSpeed, in front of the usual environment. With its dependencies it would bring another torch.
.PHONY: .venv-torch-deepspeed
.venv-torch-deepspeed: $(VENV)/.installed-frameworks
	rm -rf $@
	DS_BUILD_OPS=0 $(OLD_PIP) $@ --no-deps deepspeed
	$(OLD_PIP) $@ einops hjson ninja py-cpuinfo pydantic
	PYTHONPATH=$(CURDIR)/$@ $(BIN)/python -m pytest -q -m long tests/frameworks/test_zero.py
