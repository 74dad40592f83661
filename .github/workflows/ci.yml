name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests build the earlier releases from their commits
          persist-credentials: false
      - name: Load the kernel modules that the tests need
        run: sudo modprobe -a fuse loop btrfs
      - name: Let ordinary users make user namespaces, which Ubuntu forbids
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install micromamba, which brings Python and GCC to Debian 12
        run: '"$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba'
      # The tests need mounts, loop devices, network namespaces, and a /tmp that is no overlay.
      - name: Run all tests on Debian 12
        run: >-
          docker run --rm --init --privileged --volume /dev:/dev --volume /tmp --volume "$PWD:/source:ro"
          --volume "$RUNNER_TEMP/mamba/bin/micromamba:/usr/local/bin/micromamba:ro"
          debian:12 sh -c 'cp -r /source /aspenfs && /aspenfs/.github/with-toolchain /aspenfs/.ci/run'
