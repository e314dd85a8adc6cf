# Build and sign a release for a version tag, and attach it to a draft release. See docs/development/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  check:
    strategy:
      matrix:
        debian: [12, 13]
        target: [test, system-test SUITE=installation/release]
    uses: ./.github/workflows/make.yml
    with:
      debian: ${{ matrix.debian }}
      target: ${{ matrix.target }}

  build:
    needs: check
    runs-on: ubuntu-24.04
    container: debian:12
    environment: release
    timeout-minutes: 60
    steps:
      - name: Install git, make and GnuPG
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git gpg gpg-agent make
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Check that the tag matches the project's version
        run: |
          grep -qxF "__version__ = \"${GITHUB_REF_NAME#v}\"" edgekube/__init__.py ||
            { echo "::error::The tag $GITHUB_REF_NAME does not match __version__ in edgekube/__init__.py."; exit 1; }
      - name: Import the signing key
        env:
          PRIVATE_KEY: ${{ secrets.RELEASE_PRIVATE_KEY }}
        run: |
          [ -n "$PRIVATE_KEY" ] ||
            { echo "::error::Set the secret RELEASE_PRIVATE_KEY. See docs/development/releasing.md."; exit 1; }
          printenv PRIVATE_KEY | gpg --batch --import
      - name: Build the release
        run: |
          fingerprint=$(gpg --list-secret-keys --with-colons | awk -F: '$1 == "fpr" { print $10; exit }')
          make release SIGNING_KEY="${fingerprint:?RELEASE_PRIVATE_KEY contains no secret key}"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist/release
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: release
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes release/*
