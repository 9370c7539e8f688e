# Hosted CI. All checks are in .ci/run; this file only provides a bare Debian machine on which root can mount.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: python:3.15-slim-bookworm
      # The tests create loop devices, which appear only in the host's /dev, and wait until killed daemons have been reaped.
      options: --privileged --init
      volumes:
        - /dev:/dev
        # An anonymous volume, so that the images of the tests are on a real filesystem and not on an overlay.
        - /tmp
    steps:
      - name: Install git, without which the checkout would not be a repository
        run: apt-get -q update && apt-get -qy install --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install micromamba, which provides the S3 server
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
