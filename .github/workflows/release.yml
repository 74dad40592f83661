name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  # The build installs other projects' packages, so it has no right to write.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install micromamba, which brings Python and GCC to Debian 12
        run: '"$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/mamba" --override-channels --channel conda-forge micromamba'
      - name: Build the Debian package, the wheel and aspen.pyz on Debian 12
        env:
          DEBFULLNAME: The aspenfs maintainers
          DEBEMAIL: ${{ github.repository_owner }}@users.noreply.github.com
        run: >-
          docker run --rm --init --env DEBFULLNAME --env DEBEMAIL --env GITHUB_REF_NAME
          --volume "$PWD:/source:ro" --volume "$RUNNER_TEMP/release:/release"
          --volume "$RUNNER_TEMP/mamba/bin/micromamba:/usr/local/bin/micromamba:ro"
          debian:12 sh -c 'cp -r /source /aspenfs && /aspenfs/.github/with-toolchain /aspenfs/tools/dist "$GITHUB_REF_NAME"
          && cp /aspenfs/dist/release/* /release'
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: ${{ runner.temp }}/release
          if-no-files-found: error
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: sha256sum --check SHA256SUMS
      - name: Attach the files to a draft of the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "aspenfs ${GITHUB_REF_NAME#v}"
          --notes "CHANGELOG.md lists what is new. The Debian package is for Debian 12." ./*
