# A tag such as v0.1.0 creates a GitHub release with tarballs and container images for x86-64 and ARM.
#
# To push the images as well, set the repository variable IMAGE_PREFIX to HOST/OWNER, and the secrets REGISTRY_USER and
# REGISTRY_TOKEN. GitHub's own registry needs no secrets.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        # The binary needs at least the glibc version that built it. This one is older than that of the images.
        include:
          - { runner: ubuntu-22.04, arch: amd64 }
          - { runner: ubuntu-22.04-arm, arch: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag matches the version in Cargo.toml
        run: test "v$(cargo pkgid -p trunkline-node | sed 's/.*[#@]//')" = "$GITHUB_REF_NAME"
      - run: make dist image
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Test the binary that is released
        run: make test-api PROFILE=dist
      - name: Export the images
        run: |
          cd dist
          file=trunkline-images-${GITHUB_REF_NAME#v}-$ARCH.tar.gz
          docker save trunkline trunkline-edge | gzip >"$file"
          sha256sum "$file" >"$file.sha256"
        shell: bash
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: dist/

  publish:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
      - name: Verify the checksums
        run: cat ./*.sha256 >SHA256SUMS && sha256sum --check SHA256SUMS
      - name: Push the images
        if: vars.IMAGE_PREFIX != ''
        env:
          PREFIX: ${{ vars.IMAGE_PREFIX }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER || github.actor }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login "${PREFIX%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "trunkline-images-$version-$arch.tar.gz"
            for image in trunkline trunkline-edge; do
              docker tag "$image" "$PREFIX/$image:$version-$arch"
              docker push "$PREFIX/$image:$version-$arch"
            done
          done
          for image in trunkline trunkline-edge; do
            docker buildx imagetools create --tag "$PREFIX/$image:$version" "$PREFIX/$image:$version"-{amd64,arm64}
          done
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes ./*.tar.gz SHA256SUMS
