# Publishes the site and the packages when a release is published on GitHub. PUBLISHING.md has the setup.
# PyPI trusts this file by its name, and by the name of the environment `pypi`.
name: publish

on:
  release:
    types: [published]

permissions: {}

concurrency:
  group: publish

jobs:
  # Only this job runs the project's code. It cannot publish, and it restores no cache that another run could have written.
  check:
    name: Build and check
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.15"
      - run: make .venv/bin/nox && .venv/bin/nox -s publication -- "$TAG"
        env:
          TAG: ${{ github.event.release.tag_name }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: packages
          path: dist
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          path: build/site
          retention-days: 30 # a failed job can be run again for that long

  site:
    name: Publish the site
    needs: check
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      pages: write # to deploy the site
      id-token: write # to prove to GitHub Pages which workflow deploys it
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0

  # The packages come last, because neither they nor the links in their description can be replaced.
  packages:
    name: Publish the packages
    needs: site
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      id-token: write # for trusted publishing
    environment: pypi
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
          path: dist
      # The picture is on the site, and the license in the repository. A wrong URL could still have a start page.
      - name: Check that the description's links work
        shell: bash
        run: |
          unzip -p dist/*.whl '*.dist-info/METADATA' | grep -oE 'https?://[^ )]+(\.png|/LICENSE)' | while read -r url; do
            echo "$url"
            curl --fail --silent --show-error --location --retry 6 --retry-all-errors --output /dev/null "$url"
          done
      # This branch follows the action's releases. An old release would refuse the metadata that a newer setuptools writes.
      - uses: pypa/gh-action-pypi-publish@release/v1 # zizmor: ignore[unpinned-uses]
