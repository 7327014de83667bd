# Runs one target of the Makefile. ci.yml and weekly.yml call it.
name: Target

on:
  workflow_call:
    inputs:
      target:
        type: string
        required: true
      args:
        description: The value of ARGS
        type: string
        default: ""
      minutes:
        description: The time limit; hosted runners allow 360
        type: number
        required: true

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    # The tests install Debian's packages as root; Ubuntu has Chromium only as a snap. The container's
    # network namespace also keeps their bridges clear of the runner's firewall, which drops forwarded packets.
    container:
      image: python:3.14-bookworm
      # Network namespaces need privileges, orphans an init process, and shared memory more than 64 MB.
      options: --privileged --init --shm-size 8g --sysctl net.ipv6.conf.all.disable_ipv6=0
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    env:
      # pip prefers this index's 2.x+cpu to PyPI's 2.x, which needs CUDA. constraints.txt pins the version.
      PIP_EXTRA_INDEX_URL: ${{ inputs.target != 'test-cuda' && 'https://download.pytorch.org/whl/cpu' || '' }}
      PIP_NO_CACHE_DIR: "1"
      TARGET: ${{ inputs.target }}
      TARGET_ARGS: ${{ inputs.args }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Free the disk space of the runner's Android and .NET tools
        if: contains(fromJSON('["test-long", "test-torch", "test-latest", "test-cuda", "test-cuda-long", "test-finetune"]'), inputs.target)
        run: find /unused -mindepth 2 -delete

      # Some tests run the script of the live page.
      - uses: actions/setup-node@v7
        with:
          node-version: 26

      - name: Install the tools for emulated networks
        run: |
          tests/support/install_debian.sh iproute2 nftables procps
          tests/platforms/install.sh compiler
          git config --global --add safe.directory "$GITHUB_WORKSPACE"

      # Otherwise the tests that need them would be skipped, and the job would pass.
      - name: Check that network namespaces work
        run: |
          ip netns add probe
          ip -n probe link add one type veth peer name other
          tc -n probe qdisc add dev one root tbf rate 1mbit burst 128k latency 50ms
          ip netns exec probe nft add table inet probe
          ip netns delete probe

      - name: Install micromamba
        if: contains(fromJSON('["test-deploy", "test-platforms", "test-python"]'), inputs.target)
        run: |
          curl -fsSL --retry 3 https://micro.mamba.pm/api/micromamba/linux-64/latest |
            tar -xj -C /usr/local bin/micromamba

      - name: make ${{ inputs.target }}
        run: make "$TARGET" ARGS="$TARGET_ARGS"
