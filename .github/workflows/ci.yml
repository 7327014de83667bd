# What a change must pass: a job for each target of .ci/run.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [test, test-jobs, test-cuda, test-device]
    uses: ./.github/workflows/target.yml
    with:
      target: ${{ matrix.target }}
      minutes: 60
