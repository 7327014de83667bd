# The targets that are too slow for every change.
name: Weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: weekly-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.target }} ${{ matrix.args }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # test-long runs serially. In parts, it stays within the 6 hours of a job.
          - { target: test-long, minutes: 350, args: tests/e2e }
          - { target: test-long, minutes: 350, args: tests/nodes }
          - { target: test-long, minutes: 350, args: tests/combinations }
          - target: test-long
            minutes: 350
            args: --ignore=tests/e2e --ignore=tests/nodes --ignore=tests/combinations
          - { target: test-torch, minutes: 180 }
          - { target: test-latest, minutes: 240 }
          - { target: test-python, minutes: 90 }
          - { target: test-asan, minutes: 60 }
          # These two need 16 GB of memory, which standard runners have only in public repositories.
          - { target: test-finetune, minutes: 240 }
          - { target: test-cuda-long, minutes: 240 }
          - { target: test-deploy, minutes: 90 }
          - { target: test-platforms, minutes: 120 }
          - { target: chaos, minutes: 90 }
          - { target: oracle, minutes: 90 }
    uses: ./.github/workflows/target.yml
    with:
      target: ${{ matrix.target }}
      args: ${{ matrix.args || '' }}
      minutes: ${{ matrix.minutes }}
